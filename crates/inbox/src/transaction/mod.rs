//! Connections, and the statements of an inbox transaction: BEGIN, the claim, the guard and COMMIT.

mod checkout;
pub(crate) mod claim;
pub(crate) mod connections;
pub mod footprint;
pub(crate) mod guard;
pub(crate) mod link;
mod lock_observer;
pub(crate) mod locks;
pub(crate) mod nesting;
pub(crate) mod pools;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub mod role;
pub mod server_run;
pub(crate) mod shared;
pub mod sharing;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
pub(crate) mod standby;
pub(crate) mod tracking;

use std::time::Duration;

use sqlx::{Connection, Pool};

#[cfg(feature = "postgres")]
pub(crate) use self::checkout::CheckedOutConnection;
pub use self::claim::Isolation;
use self::claim::{Begin, ClaimStore, Opening, Reservation, UnitStore};
pub use self::connections::Connections;
use self::footprint::FootprintStore;
use self::guard::{Guard, Guarded};
use self::link::InboxConnection;
use self::locks::{LockStore, LockWatcher};
pub use self::pools::SharedPool;
use self::role::RoleStore;
pub use self::shared::SharedConnection;
use self::sharing::SharingStore;
pub use self::tracking::Tracking;
use crate::db::{self, within};
use crate::failure::{Class, Condition, Failure, FailureKind, LockConflict, outcome_is_open};
use handstamp_core::failpoint::{self, Point};
use handstamp_flow::Interruption;

/// A database that can run a [`Transaction`].
pub trait TransactionStore:
    ClaimStore + UnitStore + LockStore + RoleStore + SharingStore + FootprintStore
{
}

impl<DB: ClaimStore + UnitStore + LockStore + RoleStore + SharingStore + FootprintStore> TransactionStore
    for DB
{
}

const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(2);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

const RELEASE: &str = "RELEASE SAVEPOINT handstamp";
const ROLL_BACK: &str = "ROLLBACK TO SAVEPOINT handstamp; RELEASE SAVEPOINT handstamp";

/// How much longer than its handler's `timeout` a transaction may be idle before the server ends it.
pub(crate) const IDLE_MARGIN: Duration = Duration::from_secs(5);

/// The statement timeout in a transaction without a handler.
pub const HOUSEKEEPING: Duration = Duration::from_secs(30);

/// Begins a transaction that only reads. It works on a standby, and does not wait for SQLite's writer.
pub async fn begin_reading<DB: TransactionStore>(
    pool: &Pool<DB>,
) -> sqlx::Result<sqlx::Transaction<'static, DB>> {
    let begun = match DB::SYNTAX {
        // The locks of a worker that froze or lost its network would otherwise block every migration.
        db::Syntax::Postgres => {
            pool.begin_with("BEGIN; SET LOCAL idle_in_transaction_session_timeout = '30s'").await
        }
        db::Syntax::Sqlite => pool.begin().await,
    };
    match begun {
        Ok(transaction) => Ok(transaction),
        Err(error) => Err(db::timeout_cause(pool, &error).await.unwrap_or(error)),
    }
}

/// A transaction that owns its pooled connection and so needs no lifetime parameter.
///
/// It closes the connection whenever its state is uncertain: on a drop while open, a timeout or a failed COMMIT.
#[derive(Debug)]
pub struct Transaction<DB: TransactionStore> {
    connection: InboxConnection<DB>,
    mark: DB::Mark,
    home: Connections<DB>,
    /// The result of a COMMIT that was sent with the guard.
    committed: Option<sqlx::Result<()>>,
    /// Whether the worker cancelled a lock wait of that COMMIT.
    was_cancelled: bool,
    /// The message whose claim was offered to that COMMIT.
    next: Option<Reservation>,
}

impl<DB: TransactionStore> Transaction<DB> {
    /// Acquires a connection from the pool and begins a transaction.
    pub async fn begin(pool: &Pool<DB>, limit: Duration) -> Result<Self, Failure> {
        let home = Connections::of(pool);
        Self::begin_on(home.acquire().await?, &home, limit).await
    }

    /// Begins a transaction with the settings of `prepare_search`.
    pub(crate) async fn begin_search(home: &Connections<DB>) -> Result<Self, Failure> {
        let options = Begin { opening: Opening::Search, ..HOUSEKEEPING.into() };
        match Self::begin_on(home.acquire().await?, home, options).await {
            // A cached connection may have died.
            Err(_) if home.has_cache() => {
                Box::pin(Self::begin_on(home.uncached().acquire().await?, home, options)).await
            }
            begun => begun,
        }
    }

    /// Begins a transaction, and closes the connection on a timeout. Only cancelling BEGIN would leave the connection
    /// in an untracked transaction.
    pub(crate) async fn begin_on(
        connection: impl Into<InboxConnection<DB>>,
        home: &Connections<DB>,
        options: impl Into<Begin>,
    ) -> Result<Self, Failure> {
        failpoint::reached(Point::BeforeBegin);
        let mut this = Self {
            connection: connection.into(),
            mark: DB::Mark::default(),
            home: home.clone(),
            committed: None,
            was_cancelled: false,
            next: None,
        };
        let begun = match &mut this.connection {
            InboxConnection::Pooled(connection) => {
                // From here on, a drop closes the connection. Only a commit or rollback returns it for reuse.
                connection.close_on_drop();
                let (raw, session) = connection.parts();
                within(DB::BEGIN_TIMEOUT, DB::begin(raw, session, &mut this.mark, options.into())).await
            }
            joined @ InboxConnection::Joined(_) => {
                within(DB::BEGIN_TIMEOUT, Box::pin(DB::join(joined, &mut this.mark, options.into()))).await
            }
        };
        begun.map_err(|error| setup_failed("opening a transaction", error))?;
        let is_joined = matches!(this.connection, InboxConnection::Joined(_));
        nesting::check_once::<DB>(&mut this.connection, is_joined)
            .await
            .map_err(|error| setup_failed("opening a transaction", error))?;
        failpoint::reached(Point::AfterBegin);
        Ok(this)
    }

    pub fn connection(&mut self) -> &mut DB::Connection {
        &mut self.connection
    }

    /// Returns whether it is a savepoint in the application's transaction.
    pub(crate) fn is_joined(&self) -> bool {
        self.home.is_joined()
    }

    pub fn pool(&self) -> &Pool<DB> {
        self.home.pool()
    }

    pub(crate) fn as_connection(&self) -> &DB::Connection {
        &self.connection
    }

    pub fn parts(&mut self) -> (&mut DB::Connection, &mut DB::Mark) {
        (&mut self.connection, &mut self.mark)
    }

    pub(crate) fn watch_locks(&self) -> LockWatcher<DB> {
        LockWatcher::new(self.pool(), &self.mark)
    }

    /// Returns the nesting depth, which is 1 unless a handler left a nested transaction open.
    pub async fn depth(&mut self) -> usize {
        if nesting::depth::<DB>(&self.connection) > 1 {
            // The rollback of a dropped nested transaction may still be pending.
            let _ = within(ROLLBACK_TIMEOUT, self.connection.ping()).await;
        }
        nesting::depth::<DB>(&self.connection)
    }

    /// Returns whether the handler may just have dropped a pending `begin()`. sqlx then queues a ROLLBACK of the whole
    /// transaction, and sends it before the next statement.
    pub(crate) fn has_dropped_begin(&self) -> bool {
        nesting::depth::<DB>(&self.connection) == 0 && self.connection.should_flush()
    }

    /// Returns whether the connection stays out of its pool after a commit.
    pub(crate) fn is_cached(&self) -> bool {
        self.home.has_cache()
    }

    /// Returns whether the commit may begin the transaction of this message, and remembers it if so.
    pub(crate) fn reserve(&mut self, next: Reservation) -> bool {
        let InboxConnection::Pooled(connection) = &mut self.connection else { return false };
        self.next = connection.may_chain().then_some(next);
        self.next.is_some()
    }

    /// Makes [`Self::commit`] roll back the next message's transaction, because that message has started elsewhere.
    pub(crate) fn cancel_reservation(&mut self) {
        self.next = self.next.map(|_| Reservation::CANCELLED);
    }

    /// Runs the guard, and returns whether [`Self::commit`] is next. Nothing may be written after a guard that may commit.
    pub async fn guard(&mut self, guard: &Guard<'_>) -> sqlx::Result<bool> {
        let limit =
            if guard.may_commit { DB::STATEMENT_TIMEOUT.max(COMMIT_TIMEOUT) } else { DB::STATEMENT_TIMEOUT };
        let watcher = self.watch_locks();
        let (guarded, was_cancelled) =
            watcher.commit(within(limit, DB::guard(&mut self.connection, &mut self.mark, guard))).await;
        self.was_cancelled = was_cancelled;
        match guarded {
            Ok(Guarded::Passed) => {}
            Ok(Guarded::Broken) => return Ok(false),
            Ok(Guarded::Committed(result)) => self.committed = Some(result),
            Err(silence @ sqlx::Error::Io(_)) if guard.may_commit => {
                self.committed = Some(Err(silence));
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Commits. Fails with `CommitUnknown` if the outcome is uncertain.
    pub async fn commit(mut self) -> Result<(), Failure> {
        if let InboxConnection::Joined(_) = self.connection {
            return self
                .leave(RELEASE)
                .await
                .map_err(|error| Failure::environment("releasing a savepoint", error));
        }
        let (committed, was_cancelled) = if let Some(committed) = self.committed.take() {
            (committed, self.was_cancelled)
        } else {
            failpoint::reached(Point::BeforeCommit);
            let watcher = self.watch_locks();
            let commit = DB::commit(&mut self.connection, &self.mark, self.home.has_cache());
            let commit = failpoint::sent(Point::CommitSent, commit);
            watcher.commit(within(COMMIT_TIMEOUT, commit)).await
        };
        if was_cancelled {
            // A cancel that comes too late can cut short the wait for a synchronous standby.
            let is_rolled_back = committed.is_err_and(|error| !outcome_is_open(&error));
            let kind = if is_rolled_back { FailureKind::Environment } else { FailureKind::CommitUnknown };
            return Err(Failure::new(kind, LockConflict(Interruption::LockWait)));
        }
        let Err(error) = committed else {
            failpoint::reached(Point::AfterCommit);
            if let InboxConnection::Pooled(connection) = &mut self.connection
                && DB::keep_next(connection.parts().1, self.mark)
            {
                connection.reservation = self.next;
            }
            self.home.unlink(self.connection);
            return Ok(());
        };
        if matches!(&error, sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::TimedOut)
            && let Some(names) = Box::pin(standby::awaited(self.home.pool())).await
        {
            standby::keep_slot(self.connection, self.home.pool().clone());
            let text = format!(
                "committing: no synchronous standby has confirmed the commit (synchronous_standby_names = '{names}'); restore \
                 the standby, or remove it from that setting"
            );
            return Err(Failure::new(FailureKind::CommitUnknown, text));
        }
        let kind = match Class::of_sqlx(&error) {
            Some(class) if !outcome_is_open(&error) => class.kind,
            _ => FailureKind::CommitUnknown,
        };
        let failure = Failure::at(kind, "committing", error);
        // The server has rolled back, and serialization failures are too frequent to cost a connection each.
        if failure.is_serialization_failure() {
            self.home.unlink(self.connection);
        }
        Err(failure)
    }

    /// Rolls back. Closes the connection if that fails or times out.
    ///
    /// # Errors
    /// The ROLLBACK's error, which shows that the connection was already lost.
    pub(crate) async fn rollback(mut self) -> sqlx::Result<()> {
        if let InboxConnection::Joined(_) = self.connection {
            return self.leave(ROLL_BACK).await;
        }
        if nesting::depth::<DB>(&self.connection) == 0 {
            // sqlx has rolled back already.
            within(ROLLBACK_TIMEOUT, self.connection.ping()).await?;
        } else {
            within(ROLLBACK_TIMEOUT, nesting::rollback::<DB>(&mut self.connection)).await?;
        }
        self.home.unlink(self.connection);
        Ok(())
    }

    /// Ends the savepoint in the application's transaction.
    async fn leave(mut self, script: &'static str) -> sqlx::Result<()> {
        within(DB::STATEMENT_TIMEOUT, Box::pin(DB::run_script(&mut self.connection, script))).await?;
        self.home.unlink(self.connection);
        Ok(())
    }
}

/// Explains the failure of BEGIN or the claim, which are the first statements to need the inbox.
pub(crate) fn setup_failed(step: &'static str, error: sqlx::Error) -> Failure {
    if let sqlx::Error::Configuration(refusal) = &error {
        return Failure::new(FailureKind::Configuration, refusal.to_string());
    }
    let step = match Condition::of(&error) {
        Some(Condition::UndefinedObject) => {
            "the inbox tables are missing or older than this program: run `handstamp migrate`"
        }
        Some(Condition::InsufficientPrivilege) => {
            "the database role lacks a privilege on the inbox: `handstamp migrate --print --role NAME` prints the \
             GRANTs it needs"
        }
        // Citus garbles the claim if it distributes the whole schema.
        Some(Condition::SyntaxError) => "the database cannot run the claim: run `handstamp doctor`",
        _ => step,
    };
    Failure::environment(step, error)
}
