//! Requests to an AMQP node that answers them: `$cbs` or `ENTITY/$management`.

use std::collections::HashMap;
use std::sync::{self, Arc, MutexGuard, PoisonError};
use std::time::Duration;

use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{
    AmqpValue, ApplicationProperties, Body, Message, MessageId, Outcome, Properties, Rejected,
};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};
use fe2o3_amqp::{Receiver, Sender};
use handstamp_core::source::SourceError;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::{Client, unique_name};
use crate::error;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Node {
    address: String,
    links: Arc<Mutex<Option<Arc<NodeLinks>>>>,
}

/// A pair of links in an AMQP session of their own. They outlive a cancelled request, because the client fails the whole
/// connection if a response finds no link.
struct NodeLinks {
    sender: Mutex<Sender>,
    reply_to: String,
    waiters: Arc<Waiters>,
    _dispatcher: JoinSet<()>,
    _session: SessionHandle<()>,
}

/// The unanswered requests by message id, or `None` once the receiver has failed.
struct Waiters(sync::Mutex<Option<HashMap<String, oneshot::Sender<Response>>>>);

pub(crate) struct Response {
    /// An HTTP status code.
    pub status: i32,
    /// The AMQP error condition, or empty.
    pub condition: String,
    description: String,
    body: Value,
}

impl Node {
    pub fn new(address: String) -> Self {
        Self { address, links: Arc::default() }
    }

    /// Sends a request, which must be safe to repeat.
    pub async fn request(
        &self,
        client: &Client,
        properties: &[(&str, &str)],
        body: Value,
    ) -> Result<Response, SourceError> {
        let request = async {
            let links = self.links(client, None).await?;
            if let Ok(response) = links.request(properties, body.clone()).await {
                return Ok(response);
            }
            // Service Bus detaches idle links.
            self.links(client, Some(&links)).await?.request(properties, body).await
        };
        timeout(REQUEST_TIMEOUT, request)
            .await
            .unwrap_or_else(|_| Err(SourceError::unavailable(format!("`{}` did not answer", self.address))))
    }

    /// Returns the current links, or new ones if those have `failed`.
    async fn links(
        &self,
        client: &Client,
        failed: Option<&Arc<NodeLinks>>,
    ) -> Result<Arc<NodeLinks>, SourceError> {
        let mut slot = Arc::clone(&self.links).lock_owned().await;
        slot.take_if(|links| failed.is_some_and(|failed| Arc::ptr_eq(links, failed)));
        if let Some(links) = &*slot {
            return Ok(Arc::clone(links));
        }
        let (session, address) = (client.begin(), self.address.clone());
        // The attach must finish even if this request is cancelled.
        let attach = tokio::spawn(async move {
            let links = Arc::new(NodeLinks::attach(session.await?, &address).await?);
            *slot = Some(Arc::clone(&links));
            Ok::<_, SourceError>(links)
        });
        attach.await.map_err(SourceError::unavailable)?
    }
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, Option<HashMap<String, oneshot::Sender<Response>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the response to a request. It fails if the receiver does.
    fn add(&self, id: String) -> oneshot::Receiver<Response> {
        let (waiter, response) = oneshot::channel();
        if let Some(waiters) = &mut *self.lock() {
            waiters.retain(|_, waiter| !waiter.is_closed());
            waiters.insert(id, waiter);
        }
        response
    }

    async fn dispatch(self: Arc<Self>, mut receiver: Receiver) {
        while let Ok(response) = receiver.recv::<Body<Value>>().await {
            let response = response.into_message();
            let id = response.properties.as_ref().and_then(|properties| properties.correlation_id.as_ref());
            let Some(MessageId::String(id)) = id else { continue };
            if let Some(waiter) = self.lock().as_mut().and_then(|waiters| waiters.remove(id)) {
                let _cancelled = waiter.send(Response::new(response));
            }
        }
        *self.lock() = None;
    }
}

impl NodeLinks {
    async fn attach(mut session: SessionHandle<()>, address: &str) -> Result<Self, SourceError> {
        let reply_to = unique_name();
        let sender =
            Sender::attach(&mut session, unique_name(), address).await.map_err(error::from_sender)?;
        let receiver = Receiver::builder()
            .name(unique_name())
            .source(address)
            .target(reply_to.clone())
            .auto_accept(true)
            .attach(&mut session)
            .await
            .map_err(error::from_receiver)?;
        let (waiters, mut dispatcher) = (Arc::new(Waiters(Some(HashMap::new()).into())), JoinSet::new());
        dispatcher.spawn(Arc::clone(&waiters).dispatch(receiver));
        Ok(Self { sender: Mutex::new(sender), reply_to, waiters, _dispatcher: dispatcher, _session: session })
    }

    async fn request(&self, properties: &[(&str, &str)], body: Value) -> Result<Response, SourceError> {
        let id = unique_name();
        let response = self.waiters.add(id.clone());
        let properties = properties.iter().map(|&(name, value)| (name.to_owned(), SimpleValue::from(value)));
        let properties = ApplicationProperties(properties.collect());
        let request = Message::builder()
            .properties(Properties::builder().message_id(id).reply_to(self.reply_to.clone()).build())
            .application_properties(properties)
            .value(body)
            .build();
        let outcome =
            self.sender.lock().await.send_batchable(request).await.map_err(SourceError::unavailable)?;
        if let Outcome::Rejected(Rejected { error }) = outcome.await.map_err(SourceError::unavailable)? {
            // The links still work, so this is no reason to replace them.
            return Ok(Response {
                status: 0,
                condition: String::new(),
                description: format!("{error:?}"),
                body: Value::Null,
            });
        }
        response.await.map_err(|_| SourceError::unavailable("Service Bus detached a link before it answered"))
    }
}

impl Response {
    fn new(message: Message<Body<Value>>) -> Self {
        // `$cbs` and `$management` spell the names differently.
        let property = |names: [&str; 2]| {
            let properties = &message.application_properties.as_ref()?.0;
            names.into_iter().find_map(|name| properties.get(name).cloned())
        };
        let status = match property(["statusCode", "status-code"]) {
            Some(SimpleValue::Int(status)) => status,
            _ => 0,
        };
        let description = match property(["statusDescription", "status-description"]) {
            Some(SimpleValue::String(description)) => description,
            _ => String::new(),
        };
        let condition = match property(["errorCondition", "error-condition"]) {
            Some(SimpleValue::Symbol(condition)) => condition.as_str().to_owned(),
            Some(SimpleValue::String(condition)) => condition,
            _ => String::new(),
        };
        let body = match message.body {
            Body::Value(AmqpValue(body)) => body,
            _ => Value::Null,
        };
        Self { status, condition, description, body }
    }

    /// Returns the body of a successful response.
    pub fn into_body(self) -> Result<Value, SourceError> {
        let remedy = match self.status {
            200..300 => return Ok(self.body),
            401 | 403 => Some(error::CHECK_CREDENTIALS),
            404 => Some(error::CHECK_ENTITY),
            _ => None,
        };
        let text = format!("Service Bus answered {}: {}", self.status, self.description);
        Err(match remedy {
            Some(remedy) => SourceError::Misconfigured(format!("{text}; {remedy}")),
            None if self.status == 503 => SourceError::unavailable(error::Busy(text)),
            None => SourceError::unavailable(text),
        })
    }
}
