//! A connection that sends to one queue or topic.

use std::time::{Duration, Instant, SystemTime};

use fe2o3_amqp::Sender;
use fe2o3_amqp::link::{LinkStateError, SendError, SenderAttachError};
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{AmqpError, Error, ErrorCondition, LinkError};
use fe2o3_amqp::types::messaging::{Data, Message, Outcome, Rejected};
use handstamp_core::batches::refused;
use handstamp_core::sink::Sent;
use handstamp_core::source::SourceError;

use crate::client::{Client, unique_name};
use crate::error::{Busy, CHECK_CREDENTIALS, CHECK_ENTITY, ENTITY_DISABLED, is, is_busy};
use crate::source::ServiceBus;

/// Service Bus detaches a link that has been idle for ten minutes.
const MAX_AGE: Duration = Duration::from_mins(9);
const CHECK_SENDER: &str =
    "check the credentials, and grant the Send right or the role Azure Service Bus Data Sender";
const CHECK_TARGET: &str = "check the name of the queue or topic, or create it";

pub(crate) struct EntitySender {
    link: Sender,
    replace_at: Instant,
    has_failed: bool,
    _session: SessionHandle<()>,
    _client: Client,
}

impl EntitySender {
    pub async fn connect(entity: ServiceBus) -> Result<Self, SourceError> {
        let path = entity.valid_path().ok_or_else(|| {
            SourceError::Misconfigured("invalid queue or topic; pass its name alone to `Record::to`".into())
        })?;
        let (client, expires_at) = Box::pin(entity.connect()).await.map_err(|error| match error {
            SourceError::Misconfigured(text) => SourceError::Misconfigured(
                text.replace(CHECK_CREDENTIALS, CHECK_SENDER).replace(CHECK_ENTITY, CHECK_TARGET),
            ),
            error => error,
        })?;
        let mut session = client.begin().await?;
        let link = Sender::attach(&mut session, unique_name(), path).await.map_err(|error| match error {
            SenderAttachError::RemoteClosedWithError(error) => classify(&error),
            other => SourceError::unavailable(other),
        })?;
        let lifetime = expires_at.map_or(MAX_AGE, |time| {
            (time.duration_since(SystemTime::now()).unwrap_or_default() / 2).min(MAX_AGE)
        });
        let replace_at = Instant::now() + lifetime;
        Ok(Self { link, replace_at, has_failed: false, _session: session, _client: client })
    }

    /// Returns whether the broker has no reason yet to detach the link, such as an expired token.
    pub fn is_fresh(&self) -> bool {
        Instant::now() < self.replace_at
    }

    /// Returns whether a send failed in a way that a new connection might fix.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Pipelines one transfer per message, because a batch for a partitioned entity cannot mix sessions.
    pub async fn send(&mut self, messages: Vec<Message<Data>>) -> Vec<Result<Sent, SourceError>> {
        let (mut transfers, mut results) = (Vec::new(), Vec::new());
        let count = messages.len();
        for message in messages {
            let transfer = self.link.send_batchable(message).await;
            let is_broken = !matches!(transfer, Ok(_) | Err(SendError::MessageSizeExceeded(_)));
            transfers.push(transfer);
            if is_broken {
                break;
            }
        }
        for transfer in transfers {
            let outcome = match transfer {
                Ok(outcome) => outcome.await,
                Err(error) => Err(error),
            };
            results.push(self.result(outcome));
        }
        results.resize_with(count, || Err(SourceError::unavailable("the link to Service Bus failed")));
        results
    }

    fn result(&mut self, outcome: Result<Outcome, SendError>) -> Result<Sent, SourceError> {
        let error = match outcome {
            Ok(Outcome::Accepted(_)) => return Ok(Sent::Acknowledged),
            Err(SendError::MessageSizeExceeded(error)) => {
                return Ok(refused(format!("{error}; publish a reference to the payload instead")));
            }
            Ok(Outcome::Rejected(Rejected { error: Some(error) })) => {
                if is_invalid(&error) {
                    return Ok(refused(describe(&error)));
                }
                // A new connection would only add to the load.
                if is_busy(&error) || is_full(&error) {
                    return Err(classify(&error));
                }
                classify(&error)
            }
            Ok(other) => {
                SourceError::unavailable(format!("Service Bus did not accept the message: {other:?}"))
            }
            Err(SendError::LinkStateError(
                LinkStateError::RemoteClosedWithError(error) | LinkStateError::RemoteDetachedWithError(error),
            )) if is_busy(&error) => classify(&error),
            Err(error) => SourceError::unavailable(format!("sending to Service Bus failed: {error}")),
        };
        self.has_failed = true;
        Err(error)
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error.condition, ErrorCondition::AmqpError(AmqpError::ResourceLimitExceeded))
}

fn is_invalid(error: &Error) -> bool {
    matches!(
        error.condition,
        ErrorCondition::LinkError(LinkError::MessageSizeExceeded)
            | ErrorCondition::AmqpError(
                AmqpError::NotAllowed | AmqpError::InvalidField | AmqpError::DecodeError
            )
    ) || is(error, "com.microsoft:argument-error")
        || is(error, "com.microsoft:argument-out-of-range")
}

fn classify(error: &Error) -> SourceError {
    let remedy = match &error.condition {
        ErrorCondition::AmqpError(AmqpError::NotFound | AmqpError::NotAllowed) => CHECK_TARGET,
        ErrorCondition::AmqpError(AmqpError::UnauthorizedAccess) => CHECK_SENDER,
        _ if is_full(error) => "raise the quota, or consume messages",
        _ if is(error, ENTITY_DISABLED) => "enable the queue or topic",
        _ if is_busy(error) => return SourceError::unavailable(Busy(describe(error))),
        _ => return SourceError::unavailable(describe(error)),
    };
    SourceError::Misconfigured(format!("{}; {remedy}", describe(error)))
}

fn describe(error: &Error) -> String {
    format!(
        "Service Bus answered {:?}: {}",
        error.condition,
        error.description.as_deref().unwrap_or_default()
    )
}
