//! Requests to an AMQP node that answers them: `$cbs` or `ENTITY/$management`.

use std::time::Duration;

use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{AmqpValue, ApplicationProperties, Body, Message, MessageId, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};
use fe2o3_amqp::{Receiver, Sender};
use handstamp_core::source::SourceError;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::client::{Client, unique_name};
use crate::error;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Node {
    address: String,
    links: Mutex<Option<NodeLinks>>,
}

/// A pair of links in an AMQP session of their own, so that dropping them during a request disturbs no other link.
struct NodeLinks {
    sender: Sender,
    receiver: Receiver,
    reply_to: String,
    _session: SessionHandle<()>,
}

pub(crate) struct Response {
    /// An HTTP status code.
    pub status: i32,
    description: String,
    body: Value,
}

impl Node {
    pub fn new(address: String) -> Self {
        Self { address, links: Mutex::default() }
    }

    /// Sends a request, which must be safe to repeat. Requests run one at a time.
    pub async fn request(
        &self,
        client: &Client,
        properties: &[(&str, &str)],
        body: Value,
    ) -> Result<Response, SourceError> {
        let request = async {
            let mut slot = self.links.lock().await;
            // Service Bus detaches idle links, so a failure on old ones is retried on new ones.
            if let Some(mut links) = slot.take()
                && let Ok(response) = links.request(properties, body.clone()).await
            {
                *slot = Some(links);
                return Ok(response);
            }
            let mut links = NodeLinks::attach(client, &self.address).await?;
            let response = links.request(properties, body).await?;
            *slot = Some(links);
            Ok::<_, SourceError>(response)
        };
        timeout(REQUEST_TIMEOUT, request)
            .await
            .unwrap_or_else(|_| Err(SourceError::unavailable(format!("`{}` did not answer", self.address))))
    }
}

impl NodeLinks {
    async fn attach(client: &Client, address: &str) -> Result<Self, SourceError> {
        let (mut session, reply_to) = (client.begin().await?, unique_name());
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
        Ok(Self { sender, receiver, reply_to, _session: session })
    }

    async fn request(&mut self, properties: &[(&str, &str)], body: Value) -> Result<Response, SourceError> {
        let id = MessageId::String(unique_name());
        let properties = properties.iter().map(|&(name, value)| (name.to_owned(), SimpleValue::from(value)));
        let properties = ApplicationProperties(properties.collect());
        let request = Message::builder()
            .properties(Properties::builder().message_id(id).reply_to(self.reply_to.clone()).build())
            .application_properties(properties)
            .value(body)
            .build();
        let outcome = self.sender.send(request).await.map_err(SourceError::unavailable)?;
        if !outcome.is_accepted() {
            return Err(SourceError::unavailable(format!("Service Bus refused a request: {outcome:?}")));
        }
        // An unanswered request drops these links, so the next message is this request's response.
        let response = self.receiver.recv::<Body<Value>>().await.map_err(SourceError::unavailable)?;
        Ok(Response::new(response.into_message()))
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
        let body = match message.body {
            Body::Value(AmqpValue(body)) => body,
            _ => Value::Null,
        };
        Self { status, description, body }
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
            None => SourceError::unavailable(text),
        })
    }
}
