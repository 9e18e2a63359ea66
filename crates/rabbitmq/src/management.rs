//! Queue settings and counts that only the management API reports.

use std::time::Duration;

use handstamp_core::error::{BoxError, report};
use handstamp_core::source::{Demand, SourceError, Terms};
use reqwest::{Certificate, Client, Url};
use serde_json::Value;

use crate::endpoint::{CALL_TIMEOUT, Endpoint};

/// The broker's default `consumer_timeout`.
const CONSUMER_TIMEOUT: Duration = Duration::from_mins(30);
/// The default `delivery-limit` of quorum queues since RabbitMQ 4.0.
const DELIVERY_LIMIT: u32 = 20;

/// The management API's resource for one queue.
pub(crate) struct Management {
    client: Client,
    url: Url,
    login: Option<(String, String)>,
}

impl Management {
    pub fn new(url: &str, endpoint: &Endpoint, queue: &str) -> Result<Self, SourceError> {
        let invalid = || {
            SourceError::Misconfigured("invalid RabbitMQ management URL; write http[s]://host:port".into())
        };
        let uri = endpoint.uri()?;
        let mut url = Url::parse(url).map_err(|_| invalid())?;
        url.path_segments_mut()
            .map_err(|()| invalid())?
            .pop_if_empty()
            .extend(["api", "queues", &uri.vhost, queue]);
        let user = uri.authority.userinfo;
        let login = url.username().is_empty().then_some((user.username, user.password));
        let roots = Certificate::from_pem_bundle(endpoint.ca.as_deref().unwrap_or_default().as_bytes());
        let client =
            roots.and_then(|roots| Client::builder().timeout(CALL_TIMEOUT).tls_certs_merge(roots).build());
        Ok(Self { client: client.map_err(SourceError::unavailable)?, url, login })
    }

    pub async fn queue(&self) -> Result<QueueInfo, BoxError> {
        let mut request = self.client.get(self.url.clone());
        if let Some((user, password)) = &self.login {
            request = request.basic_auth(user, Some(password));
        }
        let body = async { request.send().await?.error_for_status()?.bytes().await };
        let body = body.await.map_err(|error| report(&error.without_url()))?;
        Ok(QueueInfo(serde_json::from_slice(&body)?))
    }
}

pub(crate) struct QueueInfo(Value);

impl QueueInfo {
    pub fn has_single_active_consumer(&self) -> bool {
        self.0["arguments"]["x-single-active-consumer"] == true
    }

    /// Returns whether the latest statistics show neither ready nor unacknowledged messages.
    pub fn is_empty(&self) -> bool {
        self.0["messages"] == 0
    }

    /// Returns a setting from the queue's arguments and from its policy, in that order.
    fn values(&self, name: &str) -> impl DoubleEndedIterator<Item = &Value> {
        [self.0["arguments"].get(format!("x-{name}")), self.0["effective_policy_definition"].get(name)]
            .into_iter()
            .flatten()
    }

    fn setting(&self, name: &str) -> Option<&Value> {
        self.values(name).next()
    }

    /// Returns how often a quorum queue takes a message back. The lowest limit applies, and a negative one is none.
    fn returns(&self) -> Option<u64> {
        // The broker's own answer is missing until it has collected statistics.
        let limits: Vec<_> = self.values("delivery-limit").chain(self.0.get("delivery_limit")).collect();
        if limits.is_empty() {
            Some(DELIVERY_LIMIT.into())
        } else {
            limits.into_iter().filter_map(Value::as_u64).min()
        }
    }

    pub fn terms(&self) -> Result<Terms, SourceError> {
        if self.0["type"] == "stream" {
            return Err(SourceError::Misconfigured(
                "a RabbitMQ stream does not redeliver unacknowledged messages; use a classic or quorum queue"
                    .into(),
            ));
        }
        let duration = |name| self.values(name).filter_map(Value::as_u64).min().map(Duration::from_millis);
        let drops = self.setting("dead-letter-exchange").is_none();
        let mut terms = Terms::default();
        terms.max_hold = Some(duration("consumer-timeout").unwrap_or(CONSUMER_TIMEOUT));
        // A dead-lettered message can return at any time.
        terms.window = duration("message-ttl").filter(|_| drops);
        let is_quorum = self.0["type"] == "quorum";
        if is_quorum {
            terms.delivery_limit =
                self.returns().and_then(|returns| u32::try_from(returns).ok()?.checked_add(1));
        }
        // A quorum queue prefers the policy, and treats `reject-publish-dlx` as `drop-head`.
        let rejects = if is_quorum {
            self.values("overflow").next_back().is_some_and(|overflow| overflow == "reject-publish")
        } else {
            self.setting("overflow").is_some_and(|overflow| overflow != "drop-head")
        };
        let drops_head =
            self.setting("max-length").or(self.setting("max-length-bytes")).is_some() && !rejects;
        let warnings = [
            (
                drops && terms.delivery_limit.is_some(),
                "the queue deletes a message that reaches its `delivery-limit`; set a `dead-letter-exchange`",
            ),
            (
                terms.window.is_some(),
                "the queue deletes messages older than its `message-ttl`; remove it or set a `dead-letter-exchange`",
            ),
            (
                drops && drops_head,
                "the queue deletes its oldest messages when it is full; set `overflow` to `reject-publish`",
            ),
            (
                self.0["durable"] == false
                    || self.0["auto_delete"] == true
                    || self.setting("expires").is_some(),
                "the broker can delete the queue with its messages; declare it durable, without auto-delete or `expires`",
            ),
        ];
        terms
            .warnings
            .extend(warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()));
        Ok(terms)
    }
}

/// Returns the terms of a queue whose settings are unknown because of `cause`.
pub(crate) fn assumed_terms(demand: &Demand, cause: &str) -> Terms {
    let mut terms = Terms::default();
    terms.max_hold = Some(CONSUMER_TIMEOUT);
    // It may be a quorum queue, which would delete the messages of a handler that stays paused.
    terms.delivery_limit = Some(DELIVERY_LIMIT + 1);
    terms.warnings.push(format!(
        "cannot check the queue's settings: {cause}. Assuming a default quorum queue, which needs a \
         `dead-letter-exchange`"
    ));
    if demand.prunes {
        terms.warnings.push(
            "event keys are pruned only while the queue has one consumer; use `RabbitMq::management`".into(),
        );
    }
    terms
}
