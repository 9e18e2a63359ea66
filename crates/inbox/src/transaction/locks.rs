//! Watches the lock waits of an inbox transaction from another connection. [`LockWatch`] makes the decisions.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::{Connection as _, Pool};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::TransactionStore;
use super::claim::ClaimStore;
use super::lock_observer::ObservedCall;
use crate::compact::spawn_boxed;
use crate::db::within;
use crate::failure::{Failure, FailureKind, LockConflict};
use handstamp_core::sync::lock;
use handstamp_flow::{Interruption, LockLimits, LockProbe, LockWatch, Millis};

/// How long a probe waits for an exhausted pool before it opens a connection of its own.
/// Short, because the calls that it must watch may hold every connection.
const POOL_TIMEOUT: Duration = Duration::from_millis(100);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A transaction, and the limits on its lock waits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Watched {
    /// Its id on the server.
    pub transaction: u64,
    /// The limits before COMMIT.
    pub limits: LockLimits,
    /// How long COMMIT may wait for a lock.
    pub commit_patience: Option<Millis>,
    /// The wait after which the server looks for a deadlock of COMMIT, unless no deferred trigger is left to run.
    pub commit_deadlock: Option<Millis>,
    /// Whether it calls the handler for a batch.
    pub is_batch: bool,
}

/// The SQL for watching lock waits.
pub trait LockStore: ClaimStore {
    /// Describes a transaction that has claimed.
    fn watched(mark: &Self::Mark) -> Option<Watched>;

    /// Removes the server's lock timeout from the transaction, and leaves that limit to the worker.
    fn lift_lock_timeout(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Looks at another connection's transaction.
    fn probe_locks(
        connection: &mut Self::Connection,
        transaction: u64,
    ) -> impl Future<Output = sqlx::Result<LockProbe>> + Send;

    /// Returns whether a user's trigger can run at COMMIT.
    fn has_deferred_triggers(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Cancels the statement of another connection's transaction, if it waits for a lock.
    fn cancel_lock_wait(
        connection: &mut Self::Connection,
        transaction: u64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Cancels the statement of another connection's transaction, if it runs one.
    fn cancel_statement(
        connection: &mut Self::Connection,
        transaction: u64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}

/// Watches one step of a transaction.
pub(crate) struct LockWatcher<DB: TransactionStore> {
    pool: Pool<DB>,
    watched: Watched,
    call: Arc<ObservedCall<DB>>,
    /// Whether the call continues although its result no longer counts.
    is_in_grace: bool,
}

impl<DB: TransactionStore> LockWatcher<DB> {
    pub(crate) fn new(pool: &Pool<DB>, mark: &DB::Mark) -> Self {
        Self::of(pool, DB::watched(mark).unwrap_or_default())
    }

    /// Returns a watcher for a step that starts now, under the same limits.
    pub(crate) fn restarted(&self) -> Self {
        Self::of(&self.pool, self.watched)
    }

    fn of(pool: &Pool<DB>, watched: Watched) -> Self {
        Self { pool: pool.clone(), watched, call: ObservedCall::new(pool, &watched), is_in_grace: false }
    }

    /// Runs `work`, and replaces its result if it waited too long for a lock. The caller must then roll back.
    pub(crate) async fn run<T>(
        mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.call.register();
        let ended = tokio::select! {
            biased;
            result = work => Ok(result),
            interruption = self.interruption() => Err(interruption),
        };
        let interruption = match ended {
            Err(interruption) => interruption,
            // This includes timeouts, and errors whose cause the handler did not keep.
            Ok(Err(failure)) if failure.kind() == FailureKind::Handler && self.watch().was_waiting() => {
                Interruption::LockWait
            }
            Ok(Err(failure)) if failure.kind() == FailureKind::Handler && self.is_in_grace => {
                Interruption::Unobserved
            }
            // Until its statement ends, a batch holds the keys of messages that are about to run elsewhere.
            Ok(Err(failure)) if failure.kind() == FailureKind::Cancelled && self.watched.is_batch => {
                self.ask(|connection, id| Box::pin(DB::cancel_statement(connection, id))).await;
                return Err(failure);
            }
            Ok(Err(failure)) if failure.kind() != FailureKind::Rejected => return Err(failure),
            Ok(result) => match self.ended() {
                None => return result,
                Some(interruption) => interruption,
            },
        };
        self.cancel().await;
        Err(Failure::new(FailureKind::Environment, LockConflict(interruption)))
    }

    /// Runs a commit to its end, and cancels it on the server if it waits too long for a lock. Also returns
    /// whether it did.
    pub(crate) async fn commit<T>(mut self, commit: impl Future<Output = T>) -> (T, bool) {
        let mut commit = pin!(commit);
        tokio::select! {
            biased;
            result = &mut commit => return (result, false),
            () = self.commit_interruption() => {}
        }
        (tokio::join!(commit, self.cancel()).0, true)
    }

    /// Returns whether the server answers that the transaction has ended.
    pub(crate) async fn has_ended(&self) -> bool {
        let probe = self.ask(|connection, id| Box::pin(DB::probe_locks(connection, id))).await;
        probe == Some(LockProbe::Ended)
    }

    async fn commit_interruption(&mut self) {
        let (patience, deadlock) = (self.watched.commit_patience, self.watched.commit_deadlock);
        // A deferred trigger could catch a deadlock error, but not a cancellation before it.
        if let Some(early) =
            deadlock.map(|Millis(deadlock)| Millis(deadlock / 3)).filter(|early| Some(*early) < patience)
        {
            self.wait_for(Some(early));
            self.interruption().await;
            if self.ask(|connection, _| Box::pin(DB::has_deferred_triggers(connection))).await != Some(false)
            {
                return;
            }
        }
        self.wait_for(patience);
        self.interruption().await;
    }

    /// Starts over with no limit but this one.
    fn wait_for(&self, patience: Option<Millis>) {
        let mut seen = lock(&self.call.observations);
        (seen.watch, seen.interruption) =
            (LockWatch::new(LockLimits { patience, ..LockLimits::default() }), None);
    }

    fn watch(&self) -> LockWatch {
        lock(&self.call.observations).watch
    }

    /// Returns why the call cannot be trusted if it ends now.
    fn ended(&self) -> Option<Interruption> {
        let seen = lock(&self.call.observations);
        seen.interruption.or(seen.watch.ended(self.now()))
    }

    async fn interruption(&mut self) -> Interruption {
        while let Some(delay) = self.watch().delay(self.now()) {
            sleep(delay.into()).await;
            let sent = self.call.sending();
            let probe = self
                .ask(|connection, id| Box::pin(DB::probe_locks(connection, id)))
                .await
                .unwrap_or(LockProbe::Failed);
            if let Some(interruption) = self.call.probed(sent, probe) {
                if let Some(grace) = self.watch().grace(interruption) {
                    self.is_in_grace = true;
                    sleep(grace.into()).await;
                }
                return interruption;
            }
        }
        std::future::pending().await
    }

    async fn cancel(&self) {
        if self.ask(|connection, id| Box::pin(DB::cancel_lock_wait(connection, id))).await.is_none() {
            tracing::debug!("failed to cancel a statement that waits for a lock");
        }
    }

    /// Runs a statement in a task of its own, because sqlx closes a connection whose checkout is dropped.
    async fn ask<T: Send + 'static>(
        &self,
        statement: for<'c> fn(&'c mut DB::Connection, u64) -> BoxFuture<'c, sqlx::Result<T>>,
    ) -> Option<T> {
        let (pool, transaction) = (self.pool.clone(), self.watched.transaction);
        let asked = Box::pin(async move {
            let is_full = pool.size() >= pool.options().get_max_connections();
            if let Ok(connection) =
                timeout(if is_full { POOL_TIMEOUT } else { PROBE_TIMEOUT }, pool.acquire()).await
            {
                return statement(&mut *connection?, transaction).await;
            }
            let mut connection = DB::Connection::connect_with(&pool.connect_options()).await?;
            let answer = statement(&mut connection, transaction).await?;
            connection.close().await.map(|()| answer)
        });
        let (sender, answer) = oneshot::channel();
        spawn_boxed(async move {
            let result = within(PROBE_TIMEOUT, asked).await;
            let _abandoned = sender.send(result);
        });
        answer.await.ok()?.ok()
    }

    fn now(&self) -> Millis {
        self.call.now()
    }
}
