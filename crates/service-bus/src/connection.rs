//! An open source: one connection, its tasks, and the calls that the worker makes on it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handstamp_core::error::report;
use handstamp_core::source::{Backlog, Delivery, Demand, Settled, SourceError, Terms};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::admin::{self, Admin};
use crate::buffer::Buffer;
use crate::credit::{CreditLedger, Phase};
use crate::link::{AttachOutcome, Channel, Link};
use crate::reader::{MAX_PENDING_ACCEPTS, Reader};
use crate::receipt::ServiceBusReceipt;
use crate::settings::{ASSUMED_LOCK, Settings, assumed_terms};
use crate::source::ServiceBus;
use crate::{delivery, error, management, settlement};

/// Covers clock skew, and the time that a topic takes to copy a message to its subscriptions.
const DONE_MARGIN: Duration = Duration::from_mins(1);
/// Leaves time to close the connection within the worker's timeout.
const LINKS_CLOSE_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(crate) struct Connection {
    reader: Arc<Reader>,
    admin: Admin,
    /// The topic, if the entity is a subscription.
    topic: Option<String>,
    has_sessions: bool,
    /// Whether the settings were unreadable, so that the worker could not check its options against them.
    has_assumed_terms: bool,
    max_bytes: usize,
    /// Dropping these aborts them.
    _tasks: JoinSet<()>,
}

impl Connection {
    pub async fn open(source: &ServiceBus, demand: &Demand) -> Result<(Self, Terms), SourceError> {
        let admin = source.admin()?;
        let (client, token_expires_at) = source.connect().await?;
        // This needs only the Listen right, and shows whether the entity exists and has sessions.
        let mut channel = Channel::begin(&client).await?;
        let attached = channel.attach(&client, false).await?;
        let settings = Settings::read(&admin, &client.path).await;
        let link = match attached {
            AttachOutcome::Attached(link) => Some((channel, link)),
            AttachOutcome::Refused(cause)
                if error::requires_session(&cause)
                    || settings.as_ref().is_ok_and(Settings::requires_session) =>
            {
                None
            }
            AttachOutcome::Refused(cause) => return Err(error::from_broker(&cause)),
        };
        let topic = source.subscription.is_some().then(|| source.entity.clone());

        let mut terms = match &settings {
            Ok(settings) => settings.terms(),
            Err(error) if admin::is_transient(error) => {
                return Err(SourceError::unavailable(format!(
                    "failed to read the settings: {}",
                    report(&**error)
                )));
            }
            Err(error) => assumed_terms(&report(&**error)),
        };
        terms.prefetches = true;
        terms.unordered = link.is_some().then(|| "use a queue or subscription with sessions".to_owned());
        let (has_sessions, has_assumed_terms) = (link.is_none(), settings.is_err());
        terms.closes_for_free = has_sessions;
        if demand.prunes
            && !has_sessions
            && let Ok(settings) = &settings
            && !peeks_oldest(&admin, settings, topic.as_deref()).await
        {
            terms.warnings.push(
                "the entity may be partitioned, so event keys are pruned only when it is empty; use an unpartitioned entity, and grant the Manage right on a subscription's topic".into(),
            );
        }

        let mut ledger = CreditLedger::default();
        (ledger.prefetch, ledger.max_bytes) = (demand.prefetch, demand.max_bytes);
        let reader = Arc::new(Reader {
            client,
            ledger: watch::Sender::new(ledger),
            buffer: Buffer::default(),
            pending_accepts: Semaphore::new(MAX_PENDING_ACCEPTS),
            lock_duration: terms.hold.unwrap_or(ASSUMED_LOCK),
            max_sessions: source.max_sessions,
            connected_at: milliseconds(SystemTime::now()),
            key_property: source.key_property.clone(),
        });
        let tasks = spawn_tasks(&reader, link, token_expires_at);
        Ok((
            Self {
                reader,
                admin,
                topic,
                has_sessions,
                has_assumed_terms,
                max_bytes: demand.max_bytes,
                _tasks: tasks,
            },
            terms,
        ))
    }

    pub async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<ServiceBusReceipt>>, SourceError> {
        self.reader.ledger.send_if_modified(|ledger| {
            let starts = ledger.phase == Phase::Waiting;
            if starts {
                ledger.phase = Phase::Reading;
            }
            starts
        });
        self.reader.buffer.take(room, self.max_bytes, wait).await
    }

    pub async fn acknowledge(&self, receipts: &[&ServiceBusReceipt]) -> Vec<Settled> {
        settlement::complete(&self.reader.client, receipts).await
    }

    pub async fn extend(&self, receipts: &[&ServiceBusReceipt]) -> Vec<Settled> {
        let locks: Vec<_> = receipts.iter().map(|receipt| &*receipt.lock).collect();
        settlement::renew(&self.reader.client, &locks).await
    }

    pub async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        if self.has_assumed_terms {
            return Ok(None);
        }
        let (now, client) = (SystemTime::now(), &self.reader.client);
        // Microsoft does not promise that a peek sees every session.
        let oldest = if self.has_sessions { None } else { management::peek(client).await? };
        // This comes second, so that it counts a message that was dead-lettered before the peek.
        let settings = Settings::read(&self.admin, &client.path).await.map_err(SourceError::Unavailable)?;
        if settings.has_dead_letters() {
            return Err(SourceError::Misconfigured(
                "no event key is pruned while the entity's dead-letter queue has messages; resubmit or delete them"
                    .into(),
            ));
        }
        let time = match oldest {
            // A peek can be empty although messages wait.
            None => settings.is_empty().then_some(now),
            Some(oldest) if peeks_oldest(&self.admin, &settings, self.topic.as_deref()).await => {
                delivery::enqueued_at(&oldest)
                    .and_then(|time| UNIX_EPOCH.checked_add(Duration::from_millis(time.try_into().ok()?)))
                    // A scheduled message's time says nothing about the messages behind it.
                    .filter(|time| *time <= now)
            }
            Some(_) => None,
        };
        Ok(time.and_then(|time| time.checked_sub(DONE_MARGIN)))
    }

    pub async fn backlog(&self) -> Result<Backlog, SourceError> {
        let client = &self.reader.client;
        // The count comes over HTTP, so it says nothing about the AMQP connection.
        let (probe, settings) =
            tokio::join!(management::probe(client), Settings::read(&self.admin, &client.path));
        probe?;
        let settings = settings.ok();
        if settings.is_some() && self.has_assumed_terms {
            self.reader
                .buffer
                .push_error(SourceError::unavailable("reconnecting, because the settings became readable"));
        }
        let in_flight = u64::try_from(self.reader.ledger.borrow().in_flight()).unwrap_or(u64::MAX);
        let mut backlog = Backlog::default();
        backlog.messages =
            settings.and_then(|settings| Some(settings.active_messages()?.saturating_sub(in_flight)));
        // It includes the messages and sessions that other workers, or dead ones, have locked.
        backlog.is_approximate = true;
        Ok(backlog)
    }

    pub fn set_prefetch(&self, messages: usize) {
        self.reader.ledger.send_modify(|ledger| ledger.prefetch = messages);
    }

    pub async fn close(&self) {
        self.reader.ledger.send_modify(|ledger| ledger.phase = Phase::Closing);
        let mut changes = self.reader.ledger.subscribe();
        let _has_closed =
            timeout(LINKS_CLOSE_TIMEOUT, changes.wait_for(|ledger| ledger.links() == 0)).await.is_ok();
        self.reader.client.close().await;
    }
}

/// Returns whether a peek is known to return the oldest message. With partitions, it returns the oldest of any one of them.
async fn peeks_oldest(admin: &Admin, settings: &Settings, topic: Option<&str>) -> bool {
    match topic {
        Some(topic) => Settings::read(admin, topic).await.is_ok_and(|topic| topic.is_unpartitioned()),
        None => settings.is_unpartitioned(),
    }
}

fn milliseconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX)
}

/// Starts reading `link`, or sessions if there is none.
fn spawn_tasks(
    reader: &Arc<Reader>,
    link: Option<(Channel, Box<Link>)>,
    token_expires_at: Option<SystemTime>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    if let Some(expires_at) = token_expires_at {
        let reader = Arc::clone(reader);
        tasks.spawn(async move { reader.client.refresh_token(expires_at).await });
    }
    if let Some((channel, link)) = link {
        let reader = Arc::clone(reader);
        tasks.spawn(async move { reader.read_messages(channel, link).await });
    } else {
        for _ in 0..reader.max_sessions {
            let reader = Arc::clone(reader);
            tasks.spawn(async move { reader.read_sessions().await });
        }
    }
    tasks
}
