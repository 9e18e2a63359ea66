//! One receiving link: the whole entity, or one of its sessions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use fe2o3_amqp::Receiver;
use fe2o3_amqp::link::{CreditMode, ReceiverAttachError, RecvError};
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::{self, ReceiverSettleMode, SenderSettleMode};
use fe2o3_amqp::types::messaging::Source;
use fe2o3_amqp::types::primitives::{Symbol, Value};
use futures_util::future::join_all;
use handstamp_core::source::SourceError;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::{Client, unique_name};
use crate::credit::{CreditLedger, Phase};
use crate::encoding::AmqpBody;
use crate::frames::LinkEvents;
use crate::reader::Reader;
use crate::receipt::{LinkHandle, ServiceBusReceipt};
use crate::{delivery, error, management};

const SESSION_FILTER: &str = "com.microsoft:session-filter";
/// How long the broker waits for an unlocked session before it refuses a link.
const ACCEPT_WAIT_MS: u32 = 20_000;
const ATTACH_TIMEOUT: Duration = Duration::from_secs(50);
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);
/// A throttled drain can take minutes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new session may take to deliver its first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a session stays locked after all its messages are settled.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The same while most of `max_sessions` are in use, in addition to two round trips.
const CROWDED_IDLE_TIMEOUT: Duration = Duration::from_millis(10);
/// A session gets no more credit after this time, so that busy sessions cannot starve the others.
const MAX_SESSION_SHARE: Duration = Duration::from_mins(1);
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An AMQP session for one link at a time. It is reused, because the client spins while it ends one.
pub(crate) struct Channel {
    session: SessionHandle<()>,
    round_trip: Duration,
}

pub(crate) struct Link {
    receiver: Receiver,
    events: Arc<LinkEvents>,
    session_id: Option<String>,
    round_trip: Duration,
    received: u64,
}

pub(crate) enum AttachOutcome {
    Attached(Box<Link>),
    Refused(definitions::Error),
}

impl Channel {
    pub async fn begin(client: &Client) -> Result<Self, SourceError> {
        let started = Instant::now();
        Ok(Self { session: client.begin().await?, round_trip: started.elapsed() })
    }

    /// Attaches to the entity, or to its next unlocked session. The link has no credit yet.
    pub async fn attach(
        &mut self,
        client: &Client,
        wants_session: bool,
    ) -> Result<AttachOutcome, SourceError> {
        let (mut source, name) = (Source::builder().address(client.path.clone()), unique_name());
        let events = client.frames.observe(&name);
        let mut builder = Receiver::builder()
            .name(name)
            // These modes select peek-lock. With settled transfers, the broker deletes each message as it sends it.
            .sender_settle_mode(SenderSettleMode::Unsettled)
            .receiver_settle_mode(ReceiverSettleMode::Second)
            .credit_mode(CreditMode::Manual);
        if wants_session {
            source = source.add_to_filter_using_legacy_format(SESSION_FILTER, Value::Null);
            let wait = (Symbol::from(error::TIMEOUT), Value::Uint(ACCEPT_WAIT_MS));
            builder = builder.properties([wait].into_iter().collect());
        }
        let attached =
            timeout(ATTACH_TIMEOUT, builder.source(source.build()).attach(&mut self.session)).await;
        let receiver =
            match attached.map_err(|_| SourceError::unavailable("timed out attaching a receiver"))? {
                Ok(receiver) => receiver,
                Err(ReceiverAttachError::RemoteClosedWithError(cause)) => {
                    return Ok(AttachOutcome::Refused(cause));
                }
                Err(other) => return Err(SourceError::unavailable(other)),
            };
        let (session_id, round_trip) = (session_id(&receiver), self.round_trip);
        if wants_session && session_id.is_none() {
            return Err(SourceError::unavailable("Service Bus did not name the session that it locked"));
        }
        Ok(AttachOutcome::Attached(Box::new(Link { receiver, events, session_id, round_trip, received: 0 })))
    }
}

impl Link {
    /// Fills the reader's buffer until the reader closes, or the link's session is idle or lost.
    pub async fn run(mut self: Box<Self>, reader: &Reader) -> Result<(), SourceError> {
        let handle = Arc::new(LinkHandle {
            id: reader.update_ledger(CreditLedger::add_link),
            name: self.receiver.name().to_owned(),
            session_id: self.session_id.clone(),
            connected_at: reader.connected_at,
            disposer: self.receiver.disposer(),
            events: Arc::clone(&self.events),
            ledger: reader.ledger.clone(),
            unsettled: Mutex::default(),
        });
        let result = tokio::select! {
            result = self.read(reader, &handle) => result,
            () = renew_session_lock(reader, &handle) => Ok(()),
        };
        let closed = timeout(DETACH_TIMEOUT, self.close(&handle, result.is_ok())).await;
        reader.ledger.send_modify(|ledger| ledger.remove_link(handle.id));
        result.and(closed.map_err(|_| SourceError::unavailable("timed out detaching a receiver")))
    }

    async fn read(&mut self, reader: &Reader, handle: &Arc<LinkHandle>) -> Result<(), SourceError> {
        let (is_session, started) = (self.session_id.is_some(), Instant::now());
        let mut changes = reader.ledger.subscribe();
        let mut idle_at = Some(started + FIRST_MESSAGE_TIMEOUT);
        loop {
            let (phase, in_flight, links) = {
                let ledger = changes.borrow_and_update();
                (ledger.phase, ledger.in_flight_on(handle.id), ledger.links())
            };
            if phase == Phase::Closing {
                return Ok(());
            }
            if in_flight == 0 {
                let is_crowded = 2 * links > reader.max_sessions;
                let idle = if is_crowded {
                    CROWDED_IDLE_TIMEOUT + 2 * self.round_trip
                } else {
                    SESSION_IDLE_TIMEOUT
                };
                idle_at.get_or_insert_with(|| Instant::now() + idle.min(SESSION_IDLE_TIMEOUT));
            }
            let is_within_share = !is_session || self.received == 0 || started.elapsed() < MAX_SESSION_SHARE;
            if is_within_share
                && let Some(credit) = reader.update_ledger(|ledger| ledger.grant(handle.id, is_session))
            {
                // `recv` reports why a link has ended.
                let _detached = self.receiver.set_credit(credit).await;
            }
            let received = tokio::select! {
                biased;
                received = self.receiver.recv::<AmqpBody>() => received,
                () = sleep_until(idle_at.unwrap_or(started)), if is_session && idle_at.is_some() => return Ok(()),
                _ = changes.changed() => continue,
            };
            let key_property = reader.key_property.as_deref();
            let (info, converted) = match received {
                Ok(received) => {
                    let (info, message) = received.into_parts();
                    (info, delivery::convert(&message, handle, key_property))
                }
                Err(RecvError::MessageDecode(cause)) => {
                    let bytes = self.events.take_undecodable(cause.info.delivery_id());
                    let bytes = bytes.ok_or_else(|| SourceError::unavailable(cause.source))?;
                    (cause.info, delivery::convert_encoded(&bytes, handle, key_property))
                }
                Err(failure) => {
                    return match error::detach_cause(&failure).map(error::from_broker) {
                        // The other sessions are unaffected.
                        Some(cause @ SourceError::Unavailable(_)) if is_session => {
                            warn_of_lost_session(reader, &cause.to_string());
                            Ok(())
                        }
                        Some(cause) => Err(cause),
                        None => Err(SourceError::unavailable(failure.to_string())),
                    };
                }
            };
            (idle_at, self.received) = (None, self.received + 1);
            let size = converted.message.size();
            reader.buffer.push(
                converted.map_receipt(|partition| ServiceBusReceipt::new(handle, info, partition, size)),
            );
        }
    }

    /// Returns the unsettled messages and detaches. If a step fails, their locks expire instead.
    async fn close(mut self: Box<Self>, handle: &LinkHandle, is_attached: bool) {
        // Detaching releases a session's messages.
        if is_attached && self.session_id.is_none() {
            // Credit that remains would bring released messages back to this link.
            if timeout(DRAIN_TIMEOUT, self.drain(handle)).await.is_err() {
                let _broken = self.receiver.set_credit(0).await;
            }
            let unsettled = std::mem::take(&mut *handle.unsettled());
            let outcomes: Vec<_> = unsettled.keys().map(|id| self.events.expect_outcome(*id)).collect();
            if self.receiver.release_all(unsettled.into_values().collect::<Vec<_>>()).await.is_ok() {
                let _unconfirmed = timeout(DRAIN_TIMEOUT, join_all(outcomes)).await;
            }
        }
        let _broken = self.receiver.close().await;
    }

    /// Ends the link's credit, and collects the messages that were on their way.
    async fn drain(&mut self, handle: &LinkHandle) {
        let last = self.received + handle.ledger.borrow().credit_of(handle.id) as u64;
        self.events.drained.send_replace(None);
        let mut drained = self.events.drained.subscribe();
        if self.received == last || self.receiver.drain().await.is_err() {
            return;
        }
        loop {
            let total = drained.borrow_and_update().unwrap_or(last);
            if self.received >= total {
                return;
            }
            let info = tokio::select! {
                received = self.receiver.recv::<AmqpBody>() => match received {
                    Ok(received) => received.into_parts().0,
                    Err(RecvError::MessageDecode(cause)) => cause.info,
                    Err(_) => return,
                },
                _ = drained.changed() => continue,
            };
            self.received += 1;
            handle.unsettled().insert(info.delivery_id(), info);
        }
    }
}

/// Completes when the session's lock is lost, and never for a link without a session.
///
/// The worker cannot drive this: it extends only messages that it holds for long, while a session outlives them.
async fn renew_session_lock(reader: &Reader, link: &LinkHandle) {
    if link.session_id.is_none() {
        return std::future::pending().await;
    }
    let mut delay = reader.lock_duration / 4;
    loop {
        sleep(delay).await;
        delay = match management::renew_session_lock(&reader.client, link).await {
            Ok(true) => reader.lock_duration / 4,
            Ok(false) => return warn_of_lost_session(reader, "its lock expired"),
            Err(error) => {
                tracing::warn!(%error, "failed to renew a Service Bus session lock; retrying");
                RENEWAL_RETRY_DELAY
            }
        };
    }
}

fn warn_of_lost_session(reader: &Reader, cause: &str) {
    tracing::warn!("lost a session of `{}`, whose messages will be redelivered: {cause}", reader.client.path);
}

/// Returns the session that the broker named in its copy of the filter.
fn session_id(receiver: &Receiver) -> Option<String> {
    let value = match receiver.source().as_ref()?.filter.as_ref()?.get(SESSION_FILTER)? {
        Value::Described(described) => &described.value,
        value => value,
    };
    if let Value::String(id) = value { Some(id.clone()) } else { None }
}
