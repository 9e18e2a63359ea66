//! The state that a connection's tasks share, and the tasks that outlive any one link.

use std::time::Duration;

use handstamp_core::source::SourceError;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;

use crate::buffer::Buffer;
use crate::client::Client;
use crate::credit::{CreditLedger, Phase};
use crate::link::{AttachOutcome, Link};
use crate::{error, management};

/// How many requests for the next session may wait at the broker.
pub(crate) const MAX_PENDING_ACCEPTS: usize = 4;
/// The pause after the broker had no session, in case it answers without waiting.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(250);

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
    pub async fn read_messages(&self, link: Box<Link>) {
        let name = link.name().to_owned();
        tokio::select! {
            result = link.run(self) => self.report(result),
            () = self.renew_buffered_locks(&name) => {}
        }
    }

    /// Reads one session after another. Each of these tasks holds at most one.
    pub async fn read_sessions(&self) {
        let result = async {
            while let Some(link) = self.accept_session().await? {
                link.run(self).await?;
            }
            Ok::<_, SourceError>(())
        };
        self.report(result.await);
    }

    /// Locks the next session. Returns `None` once the reader closes.
    async fn accept_session(&self) -> Result<Option<Box<Link>>, SourceError> {
        let mut changes = self.ledger.subscribe();
        let _has_started = changes.wait_for(|ledger| ledger.phase != Phase::Waiting).await.is_ok();
        let _permit = self.pending_accepts.acquire().await;
        while self.is_reading() {
            match Link::attach(&self.client, true).await? {
                AttachOutcome::Attached(link) => return Ok(Some(link)),
                AttachOutcome::Refused(cause)
                    if error::is(&cause, error::TIMEOUT) || error::is(&cause, error::SESSION_IS_LOCKED) =>
                {
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
                AttachOutcome::Refused(cause) => return Err(error::from_broker(&cause)),
            }
        }
        Ok(None)
    }

    /// Keeps the locks of messages that arrive while the worker does not receive, as in a database outage. Otherwise
    /// each would expire and return on the remaining credit, until the broker dead-letters it.
    async fn renew_buffered_locks(&self, link: &str) {
        let interval = self.lock_duration / 6;
        loop {
            sleep(interval).await;
            let tokens = self.buffer.lock_tokens(interval);
            // The worker learns of a lost lock when it extends the message.
            let _results = management::renew_locks(&self.client, link, &tokens).await;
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
