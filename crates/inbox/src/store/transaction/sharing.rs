//! The statements that make it safe for messages to share a transaction.

use std::time::Duration;

use crate::failure::{Class, Condition, Failure, FailureKind};
use crate::store::claim::ClaimStore;
use crate::store::role::Role;
use crate::store::sql::Timed as _;
use crate::store::transaction::within;
use crate::store::{Inbox, Store};

/// What a batch learns before its first handler statement.
#[derive(Clone, Copy, Debug)]
pub struct BatchStart {
    /// How long it may keep calling handlers.
    pub budget: Duration,
    /// Whether a peer has fallen back to single messages.
    pub saw_fallback: bool,
    /// Whether a guard with progress can replace the last inspection, because no trigger runs at COMMIT.
    pub guard_inspects: bool,
}

/// The state of a batch's transaction after a handler call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inspection {
    /// Whether the handler ended the transaction.
    pub ended: bool,
    /// Transaction-scoped state that the handler changed.
    pub changed: Option<&'static str>,
    /// How many subtransactions have written, if the server tells.
    pub subtransactions: Option<u32>,
}

/// The SQL for shared transactions.
pub trait SharingStore: ClaimStore {
    /// Returns the custom settings that row-security policies read. No check can see a handler change them.
    fn policy_settings(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<String>>> + Send;

    /// Waits for the consumer's turn, which lasts until the transaction ends.
    fn take_turn(
        connection: &mut Self::Connection,
        consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Makes the transaction yield quickly in a lock conflict.
    fn enter_batch(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        consumer: &str,
    ) -> impl Future<Output = sqlx::Result<BatchStart>> + Send;

    /// Makes the last inspection, or else the guard, fail if a savepoint is still defined.
    fn refuse_savepoints(mark: &mut Self::Mark);

    /// Compares the transaction with its state at [`Self::enter_batch`]. The last inspection also runs deferred triggers.
    fn inspect_batch(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        is_last: bool,
    ) -> impl Future<Output = sqlx::Result<Inspection>> + Send;
}

impl<DB: Store> Inbox<DB> {
    pub(crate) async fn take_turn(&mut self) -> Result<(), Failure> {
        let consumer = self.consumer;
        DB::take_turn(self.transaction().connection(), consumer)
            .timed::<DB>("waiting for the consumer's batch lock")
            .await
    }

    pub(crate) async fn enter_batch(&mut self) -> Result<BatchStart, Failure> {
        let consumer = self.consumer;
        let (connection, mark) = self.transaction().parts();
        DB::enter_batch(connection, mark, consumer).timed::<DB>("starting a batch").await
    }

    /// Deferred triggers are the handler's work, so `cancel` interrupts them with its failure.
    pub(crate) async fn inspect_batch(
        &mut self,
        is_last: bool,
        cancel: impl Future<Output = Failure>,
    ) -> Result<Inspection, Failure> {
        self.use_role(Role::Handler).await?;
        let watcher = self.transaction().watch_locks();
        let inspected = async {
            let (connection, mark) = self.transaction().parts();
            let inspection = tokio::select! {
                biased;
                inspection = within(DB::STATEMENT_TIMEOUT, DB::inspect_batch(connection, mark, is_last)) => inspection,
                failure = cancel => return Err(failure),
            };
            inspection.map_err(|error| match Class::of_sqlx(&error) {
                Some(class)
                    if class.kind == FailureKind::Handler
                        && !Condition::of(&error).is_some_and(Condition::is_transaction_state) =>
                {
                    Failure::at(FailureKind::Handler, "running deferred triggers", error)
                }
                _ => self.guard_failed(error),
            })
        };
        match watcher.run(inspected).await {
            // The error may come from a transaction that the handler began after ending ours.
            Err(failure) if failure.kind() != FailureKind::Environment || failure.condition().is_some() => {
                Err(self.classify(failure).await)
            }
            inspected => inspected,
        }
    }

    pub(crate) async fn lift_lock_timeout(&mut self) -> Result<(), Failure> {
        let (connection, mark) = self.transaction().parts();
        DB::lift_lock_timeout(connection, mark).timed::<DB>("removing the lock timeout").await
    }
}
