//! A connection that sends to one queue or topic.

use std::time::{Duration, Instant, SystemTime};

use fe2o3_amqp::Sender;
use fe2o3_amqp::link::{SendError, SenderAttachError};
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{AmqpError, Error, ErrorCondition, LinkError};
use fe2o3_amqp::types::messaging::{Data, Message, Outcome, Rejected};
use handstamp_core::batches::{failed, refused};
use handstamp_core::sink::Sent;
use handstamp_core::source::SourceError;

use crate::client::{Client, unique_name};
use crate::error::{CHECK_CREDENTIALS, CHECK_ENTITY, ENTITY_DISABLED, is};
use crate::source::ServiceBus;

/// Service Bus detaches a link that has been idle for ten minutes.
const MAX_AGE: Duration = Duration::from_mins(9);
const CHECK_SENDER: &str =
    "check the credentials, and grant the Send right or the role Azure Service Bus Data Sender";
const CHECK_TARGET: &str = "check the name of the queue or topic, or create it";

pub(crate) struct EntitySender {
    link: Sender,
    replace_at: Instant,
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
        Ok(Self { link, replace_at: Instant::now() + lifetime, _session: session, _client: client })
    }

    /// Returns whether the broker has no reason yet to detach the link, such as an expired token.
    pub fn is_fresh(&self) -> bool {
        Instant::now() < self.replace_at
    }

    /// Pipelines one transfer per message, because a batch for a partitioned entity cannot mix sessions.
    pub async fn send(&mut self, messages: Vec<Message<Data>>) -> Vec<Sent> {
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
            results.push(match outcome {
                Ok(Outcome::Accepted(_)) => Sent::Acknowledged,
                Ok(Outcome::Rejected(Rejected { error: Some(error) })) => rejection(&error),
                Ok(other) => Sent::Unknown(format!("Service Bus did not accept the message: {other:?}")),
                Err(SendError::MessageSizeExceeded(error)) => {
                    refused(format!("{error}; publish a reference to the payload instead"))
                }
                Err(error) => Sent::Unknown(format!("sending to Service Bus failed: {error}")),
            });
        }
        results.resize_with(count, || Sent::Unknown("the link to Service Bus failed".into()));
        results
    }
}

fn rejection(error: &Error) -> Sent {
    let is_invalid = matches!(
        error.condition,
        ErrorCondition::LinkError(LinkError::MessageSizeExceeded)
            | ErrorCondition::AmqpError(
                AmqpError::NotAllowed | AmqpError::InvalidField | AmqpError::DecodeError
            )
    ) || is(error, "com.microsoft:argument-error")
        || is(error, "com.microsoft:argument-out-of-range");
    if is_invalid { refused(describe(error)) } else { failed(&classify(error)) }
}

fn classify(error: &Error) -> SourceError {
    let remedy = match &error.condition {
        ErrorCondition::AmqpError(AmqpError::NotFound | AmqpError::NotAllowed) => CHECK_TARGET,
        ErrorCondition::AmqpError(AmqpError::UnauthorizedAccess) => CHECK_SENDER,
        ErrorCondition::AmqpError(AmqpError::ResourceLimitExceeded) => "raise the quota, or consume messages",
        _ if is(error, ENTITY_DISABLED) => "enable the queue or topic",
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
