//! Tells workers that a job has committed. Polling finds the jobs that this misses.

use std::sync::{Arc, LazyLock, Mutex};
use std::time::Instant;

use tokio::time::sleep;

use crate::db::Syntax;
use crate::db::hints::{WorkKind, lock, send};
use crate::transaction::SharedPool;
use handstamp_flow::poll::Announcements;

/// Announces a consumer's new jobs, given the digest of one of them. It does no I/O.
pub(super) fn announce_jobs(syntax: Syntax, consumer: &str, digest: [u8; 32]) {
    static SENT: LazyLock<(Instant, Mutex<Announcements>)> =
        LazyLock::new(|| (Instant::now(), Mutex::default()));

    send(WorkKind::Due, consumer);
    let (clock_origin, sent) = &*SENT;
    let can_notify = match syntax {
        Syntax::Postgres => true,
        Syntax::Sqlite => false,
    };
    if let Some(pool) = SharedPool::current().filter(|_| can_notify)
        && lock(sent).submitted(consumer, clock_origin.elapsed().into())
    {
        tokio::spawn(notify_after_commit(pool, consumer.to_owned(), digest));
    }
}

async fn notify_after_commit(pool: Arc<SharedPool>, consumer: String, digest: [u8; 32]) {
    for delay in Announcements::COMMIT_CHECKS {
        sleep(delay.into()).await;
        match pool.notify_of_job(&consumer, &digest).await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => {
                return tracing::debug!(%error, "failed to wake other workers; polling finds the job");
            }
        }
    }
}
