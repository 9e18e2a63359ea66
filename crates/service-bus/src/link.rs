//! One receiving link: the whole entity, or one of its sessions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fe2o3_amqp::Receiver;
use fe2o3_amqp::link::{CreditMode, ReceiverAttachError, RecvError};
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{self, ReceiverSettleMode, SenderSettleMode};
use fe2o3_amqp::types::messaging::Source;
use fe2o3_amqp::types::primitives::{Symbol, Value};
use handstamp_core::source::SourceError;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::{Client, unique_name};
use crate::credit::{CreditLedger, Phase};
use crate::encoding::AmqpBody;
use crate::reader::Reader;
use crate::receipt::{LinkHandle, ServiceBusReceipt};
use crate::{delivery, error, management};

const SESSION_FILTER: &str = "com.microsoft:session-filter";
/// How long the broker waits for an unlocked session before it refuses a link.
const ACCEPT_WAIT_MS: u32 = 20_000;
const ATTACH_TIMEOUT: Duration = Duration::from_secs(90);
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new session may take to deliver its first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a session stays locked after all its messages are settled.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The same while most of `max_sessions` are in use, in addition to two round trips.
const CROWDED_IDLE_TIMEOUT: Duration = Duration::from_millis(10);
/// A session gets no more credit after this time, so that busy sessions cannot starve the others.
const MAX_SESSION_TURN: Duration = Duration::from_mins(1);

/// A receiver in an AMQP session of its own, so that a refused or abandoned link disturbs no other.
pub(crate) struct Link {
    receiver: Receiver,
    session: SessionHandle<()>,
    session_id: Option<String>,
    round_trip: Duration,
}

pub(crate) enum AttachOutcome {
    Attached(Box<Link>),
    Refused(definitions::Error),
}

impl Link {
    /// Attaches to the entity, or to its next unlocked session. The link has no credit yet.
    pub async fn attach(client: &Client, wants_session: bool) -> Result<AttachOutcome, SourceError> {
        let mut source = Source::builder().address(client.path.clone());
        let mut builder = Receiver::builder()
            .name(unique_name())
            // These modes select peek-lock. With settled transfers, the broker deletes each message as it sends it.
            .sender_settle_mode(SenderSettleMode::Unsettled)
            .receiver_settle_mode(ReceiverSettleMode::Second)
            .credit_mode(CreditMode::Manual);
        if wants_session {
            source = source.add_to_filter_using_legacy_format(SESSION_FILTER, Value::Null);
            let wait = (Symbol::from(error::TIMEOUT), Value::Uint(ACCEPT_WAIT_MS));
            builder = builder.properties([wait].into_iter().collect());
        }
        let started = Instant::now();
        let mut session = client.begin().await?;
        let round_trip = started.elapsed();
        let attached = timeout(ATTACH_TIMEOUT, builder.source(source.build()).attach(&mut session)).await;
        let receiver =
            match attached.map_err(|_| SourceError::unavailable("timed out attaching a receiver"))? {
                Ok(receiver) => receiver,
                Err(ReceiverAttachError::RemoteClosedWithError(cause)) => {
                    let _unanswered = timeout(DETACH_TIMEOUT, session.end()).await;
                    return Ok(AttachOutcome::Refused(cause));
                }
                Err(other) => return Err(SourceError::unavailable(other)),
            };
        let session_id = session_id(&receiver);
        if wants_session && session_id.is_none() {
            return Err(SourceError::unavailable("Service Bus did not name the session that it locked"));
        }
        Ok(AttachOutcome::Attached(Box::new(Self { receiver, session, session_id, round_trip })))
    }

    pub fn name(&self) -> &str {
        self.receiver.name()
    }

    /// Fills the reader's buffer until the reader closes, or the link's session is idle or lost.
    pub async fn run(mut self: Box<Self>, reader: &Reader) -> Result<(), SourceError> {
        let handle = Arc::new(LinkHandle {
            id: reader.update_ledger(CreditLedger::add_link),
            name: self.name().to_owned(),
            session_id: self.session_id.clone(),
            connected_at: reader.connected_at,
            disposer: self.receiver.disposer(),
            ledger: reader.ledger.clone(),
            unsettled: Mutex::default(),
        });
        let result = tokio::select! {
            result = self.read(reader, &handle) => result,
            () = renew_session_lock(reader, &handle) => Ok(()),
        };
        let _unanswered = timeout(DETACH_TIMEOUT, self.close(&handle)).await;
        reader.ledger.send_modify(|ledger| ledger.remove_link(handle.id));
        result
    }

    async fn read(&mut self, reader: &Reader, handle: &Arc<LinkHandle>) -> Result<(), SourceError> {
        let (is_session, started) = (self.session_id.is_some(), Instant::now());
        let mut changes = reader.ledger.subscribe();
        let mut idle_at = Some(started + FIRST_MESSAGE_TIMEOUT);
        loop {
            let (phase, held, links) = {
                let ledger = changes.borrow_and_update();
                (ledger.phase, ledger.held_by(handle.id), ledger.links())
            };
            if phase == Phase::Closing {
                return Ok(());
            }
            if held == 0 {
                let is_crowded = 2 * links > reader.max_sessions;
                let idle = if is_crowded {
                    CROWDED_IDLE_TIMEOUT + 2 * self.round_trip
                } else {
                    SESSION_IDLE_TIMEOUT
                };
                idle_at.get_or_insert_with(|| Instant::now() + idle);
            }
            if !(is_session && started.elapsed() > MAX_SESSION_TURN)
                && let Some(credit) = reader.update_ledger(|ledger| ledger.grant(handle.id, is_session))
            {
                self.receiver.set_credit(credit).await.map_err(SourceError::unavailable)?;
            }
            let received = tokio::select! {
                biased;
                received = self.receiver.recv::<AmqpBody>() => received,
                () = sleep_until(idle_at.unwrap_or(started)), if is_session && idle_at.is_some() => return Ok(()),
                _ = changes.changed() => continue,
            };
            idle_at = None;
            match received {
                Ok(received) => {
                    let (info, message) = received.into_parts();
                    let receipt = ServiceBusReceipt::new(handle, info);
                    reader.buffer.push(delivery::convert(&message, receipt, reader.key_property.as_deref()));
                }
                Err(RecvError::MessageDecode(cause)) => {
                    let Some(bytes) = reader.client.undecodable.take(cause.info.delivery_tag()) else {
                        return Err(SourceError::unavailable(cause.source));
                    };
                    let receipt = ServiceBusReceipt::new(handle, cause.info);
                    reader.buffer.push(delivery::convert_encoded(
                        &bytes,
                        receipt,
                        reader.key_property.as_deref(),
                    ));
                }
                Err(failure) => {
                    return match error::detach_cause(&failure) {
                        Some(cause) if error::is(cause, error::SESSION_LOCK_LOST) => {
                            warn_of_lost_session(reader);
                            Ok(())
                        }
                        Some(cause) => Err(error::from_broker(cause)),
                        None => Err(SourceError::unavailable(failure.to_string())),
                    };
                }
            }
        }
    }

    /// Returns the unsettled messages and detaches. If a step fails, their locks expire instead.
    async fn close(self: Box<Self>, handle: &LinkHandle) {
        let Self { mut receiver, mut session, session_id, .. } = *self;
        let unsettled = std::mem::take(&mut *handle.unsettled());
        let unsettled: Vec<_> = unsettled.into_values().collect();
        // Detaching releases a session's messages. For others, the credit must end first, or they would return here.
        if session_id.is_none() && receiver.set_credit(0).await.is_ok() {
            let _broken = receiver.release_all(unsettled).await;
        }
        let _broken = receiver.close().await;
        let _broken = session.end().await;
    }
}

/// Completes when the session's lock is lost, and never for a link without a session.
///
/// The worker cannot drive this: it extends only messages that it holds for long, while a session outlives them.
async fn renew_session_lock(reader: &Reader, link: &LinkHandle) {
    let Some(session_id) = &link.session_id else { return std::future::pending().await };
    loop {
        sleep(reader.lock_duration / 4).await;
        match management::renew_session_lock(&reader.client, &link.name, session_id).await {
            Ok(true) => {}
            Ok(false) => return warn_of_lost_session(reader),
            Err(error) => tracing::warn!(%error, "failed to renew a Service Bus session lock; retrying"),
        }
    }
}

fn warn_of_lost_session(reader: &Reader) {
    tracing::warn!("lost a session lock on `{}`; its messages will be redelivered", reader.client.path);
}

/// Returns the session that the broker named in its copy of the filter.
fn session_id(receiver: &Receiver) -> Option<String> {
    let value = match receiver.source().as_ref()?.filter.as_ref()?.get(SESSION_FILTER)? {
        Value::Described(described) => &described.value,
        value => value,
    };
    if let Value::String(id) = value { Some(id.clone()) } else { None }
}
