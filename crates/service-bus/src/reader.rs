//! The state that a connection's tasks share, and the tasks that outlive any one link.

use std::time::Duration;

use handstamp_core::source::SourceError;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::buffer::Buffer;
use crate::client::Client;
use crate::credit::{CreditLedger, Phase};
use crate::link::{AttachOutcome, Channel, Link};
use crate::{error, settlement};

/// How many requests for the next session may wait at the broker.
pub(crate) const MAX_PENDING_ACCEPTS: usize = 4;
/// The pause after the broker had no session, in case it answers without waiting.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The pause that Microsoft recommends after throttling.
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Reader {
    pub client: Client,
    pub ledger: watch::Sender<CreditLedger>,
    pub buffer: Buffer,
    pub pending_accepts: Semaphore,
    pub lock_duration: Duration,
    pub max_sessions: usize,
    /// In milliseconds since 1970.
    pub connected_at: i64,
    pub key_property: Option<String>,
}

impl Reader {
    /// Changes the ledger without waking the links.
    pub fn update_ledger<T>(&self, update: impl FnOnce(&mut CreditLedger) -> T) -> T {
        let mut result = None;
        self.ledger.send_if_modified(|ledger| {
            result = Some(update(ledger));
            false
        });
        result.expect("`send_if_modified` calls its closure")
    }

    /// Reads an entity without sessions.
    pub async fn read_messages(&self, _channel: Channel, link: Box<Link>) {
        tokio::select! {
            result = link.run(self) => self.report(result),
            () = self.renew_buffered_locks() => {}
        }
    }

    /// Reads one session after another. Each of these tasks holds at most one.
    pub async fn read_sessions(&self) {
        let result = async {
            let mut changes = self.ledger.subscribe();
            let _has_started = changes.wait_for(|ledger| ledger.phase != Phase::Waiting).await.is_ok();
            let mut channel = None;
            while let Some(link) = self.accept_session(&mut channel).await? {
                link.run(self).await?;
            }
            Ok::<_, SourceError>(())
        };
        self.report(result.await);
    }

    /// Locks the next session. Returns `None` once the reader closes.
    async fn accept_session(&self, channel: &mut Option<Channel>) -> Result<Option<Box<Link>>, SourceError> {
        let _permit = self.pending_accepts.acquire().await;
        while self.is_reading() {
            let channel = match channel {
                Some(channel) => channel,
                None => channel.insert(Channel::begin(&self.client).await?),
            };
            match channel.attach(&self.client, true).await? {
                AttachOutcome::Attached(link) => return Ok(Some(link)),
                AttachOutcome::Refused(cause) if error::has_no_session(&cause) => {
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
                AttachOutcome::Refused(cause) if error::is_busy(&cause) => {
                    tracing::warn!(error = %error::from_broker(&cause), "failed to lock a Service Bus session; retrying");
                    sleep(BUSY_RETRY_DELAY).await;
                }
                AttachOutcome::Refused(cause) => return Err(error::from_broker(&cause)),
            }
        }
        Ok(None)
    }

    /// Keeps the locks of messages that arrive while the worker does not receive, as in a database outage. Otherwise
    /// each would expire and return on the remaining credit, until the broker dead-letters it.
    async fn renew_buffered_locks(&self) {
        let interval = self.lock_duration / 6;
        loop {
            sleep(interval).await;
            let locks = self.buffer.locks(interval);
            // The buffer skips a message whose lock is lost, and the next round repeats a failed renewal.
            settlement::renew(&self.client, &locks.iter().map(|lock| &**lock).collect::<Vec<_>>()).await;
        }
    }

    fn is_reading(&self) -> bool {
        self.ledger.borrow().phase == Phase::Reading
    }

    fn report(&self, result: Result<(), SourceError>) {
        if let Err(error) = result {
            self.buffer.push_error(error);
        }
    }
}
