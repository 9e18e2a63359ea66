//! Tells workers that a job has committed. Polling finds the jobs that this misses.
#![cfg_attr(not(feature = "postgres"), allow(unused_variables, reason = "only PostgreSQL notifies"))]

use sqlx::{Database, Pool};

use crate::db::Syntax;
use crate::db::hints::{self, WorkKind};

/// Announces a consumer's new jobs, given the digests that one of them may have. It does no I/O.
pub(super) fn announce_jobs(syntax: Syntax, consumer: &str, digests: [[u8; 32]; 2], by_handler: bool) {
    hints::send(WorkKind::Due, consumer, by_handler);
    #[cfg(feature = "postgres")]
    if let Syntax::Postgres = syntax {
        super::postgres::announce(consumer, digests);
    }
}

/// Calls `wake` with the consumer of each notification from another process, until it loses its connection, which is not
/// one of the pool's. SQLite has no notifications.
pub async fn listen<DB: Database>(pool: &Pool<DB>, wake: impl FnMut(&str) + Send) -> sqlx::Result<!> {
    #[cfg(feature = "postgres")]
    if let Some(pool) = <dyn std::any::Any + Send + Sync>::downcast_ref(pool) {
        return Box::pin(super::postgres::listen(pool, wake)).await;
    }
    std::future::pending().await
}
