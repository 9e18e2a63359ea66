//! The steps that let several messages share an inbox transaction.

use crate::api::{Inbox, Store};
use crate::db::{Timed as _, within};
use crate::failure::{Class, Condition, Failure, FailureKind};
use crate::transaction::role::Role;
use crate::transaction::sharing::{BatchStart, Inspection};

impl<DB: Store> Inbox<DB> {
    pub(crate) async fn lock_serial_mode(&mut self) -> Result<(), Failure> {
        let consumer = self.consumer;
        DB::lock_serial_mode(self.transaction().connection(), consumer)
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
