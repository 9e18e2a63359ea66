//! The state that all requests share.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::State;
use sqlx::Pool;

use super::access::Token;
use super::lag::LagHistory;
use super::submission::Submissions;
use crate::brokers::Kafka;
use crate::database;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::{self, pauses};
use handstamp_inbox::db::audit;

pub(super) type SharedContext<DB> = State<Arc<ConsoleContext<DB>>>;

pub(super) struct ConsoleContext<DB: Store> {
    pub(super) pool: Pool<DB>,
    pub(super) kafka: Option<Kafka>,
    pub(super) token: Token,
    /// Identifies the database in the page header.
    pub(super) database: String,
    /// Whether the database refused this role's changes when the console started.
    was_read_only: bool,
    pub(super) submissions: Submissions,
    lag: Mutex<LagHistory>,
}

impl<DB: Store> ConsoleContext<DB> {
    pub(super) fn new(pool: Pool<DB>, kafka: Option<Kafka>, token: Token, was_read_only: bool) -> Self {
        Self {
            database: database::describe(&pool),
            pool,
            kafka,
            token,
            was_read_only,
            submissions: Submissions::default(),
            lag: Mutex::default(),
        }
    }

    /// Returns the names of the paused consumers. A page is useful without them, so a failure gives none.
    pub(super) async fn paused(&self) -> Vec<String> {
        let paused = pauses::list(&self.pool).await.unwrap_or_default();
        if paused.is_empty() {
            return Vec::new();
        }
        let consumers = consumers::list(&self.pool).await.unwrap_or_default().into_iter();
        consumers.filter(|consumer| paused.contains_key(&consumer.id)).map(|consumer| consumer.name).collect()
    }

    /// Returns whether the database still refuses this role's changes. A failover or a grant can end that.
    pub(super) async fn is_read_only(&self) -> bool {
        self.was_read_only && audit::is_read_only(&self.pool).await
    }

    pub(super) fn lag(&self) -> MutexGuard<'_, LagHistory> {
        self.lag.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
