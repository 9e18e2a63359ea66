mod chain;
mod claim;
mod claim_in_order;
mod claim_one;
pub(crate) mod footprint;
mod guard;
mod literal;
mod locks;
mod role;
mod settings;
mod sharing;
pub(crate) mod units;

use std::borrow::Cow;
use std::time::Duration;

use sqlx::{
    AssertSqlSafe, Connection as _, Executor as _, PgConnection, PgPool, Postgres, Row as _, SqlSafeStr,
};

use self::chain::NextTransaction;
use self::claim::{Claimed, Scans};
use self::claim_one::SingleClaim;
use self::settings::{LocalSettings, SessionCache};
use self::sharing::BatchBaseline;
use super::Isolation;
use super::claim::{Activity, Begin, Claim, ClaimRequest, ClaimStore, Ending, Opening};
use super::guard::{Guard, GuardFailure, Guarded};
use super::nesting;
use crate::db::schema::{here, query, query_scalar, raw_sql};
use crate::db::{ConsumerId, SEARCH_SETTINGS};
use handstamp_flow::{ClaimStatus, LockLimits, Millis};

const SCANS_OFF: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off";

/// What a cached connection keeps between its users.
#[derive(Debug, Default)]
pub struct Session {
    settings: SessionCache,
    next: Option<Box<NextTransaction>>,
}

/// The state of one inbox transaction.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct TransactionState {
    /// Its id, as text. `None` until it has claimed.
    xid: Option<String>,
    /// Whether the guard aborted it because of a progress row.
    row_changed: bool,
    /// What else the guard aborted it for, unless it had ended.
    failure: Option<GuardFailure>,
    has_no_deferred_triggers: bool,
    /// Whether its last inspection or its guard has yet to check that no savepoint is defined.
    refuses_savepoints: bool,
    scans: Scans,
    /// The role that it began with, if the handler may change it.
    worker_role: Option<String>,
    /// Whether the worker's role has temporarily replaced the handler's.
    role_is_switched: bool,
    /// The lock timeout that it began with.
    lock_timeout: Option<Millis>,
    /// The deadlock timeout, while a deferred trigger may still run at COMMIT.
    commit_deadlock: Option<Millis>,
    /// The limits on its lock waits now.
    locks: LockLimits,
    /// Set once it has a batch's lock timeout.
    batch: Option<BatchBaseline>,
    /// Whether it is a savepoint in the application's transaction, which handles its own lock waits.
    is_joined: bool,
    /// The statements that begin it, if they are sent with the claim.
    combined_begin: Option<String>,
    /// Its settings, if they are all that a chained transaction must repeat of those statements.
    chained_settings: Option<LocalSettings>,
    /// Set unless it needed the general claim. The next message then probably does too, and is not chained.
    single_claim: Option<SingleClaim>,
    /// Before the claim, the transaction that the previous commit began. After the guard, the one that this commit began.
    next: Option<Box<NextTransaction>>,
}

impl ClaimStore for Postgres {
    type Mark = TransactionState;
    type SessionCache = Session;

    const WRITERS: usize = usize::MAX;

    const BEGIN_TIMEOUT: Duration = Duration::from_secs(5);

    fn inbox_table() -> Cow<'static, str> {
        here("handstamp.inbox")
    }

    async fn begin(
        connection: &mut PgConnection,
        Session { settings: session, next }: &mut Session,
        mark: &mut TransactionState,
        options: Begin,
    ) -> sqlx::Result<()> {
        // sqlx did not see the last COMMIT, so it already counts one open transaction.
        let is_counted = !matches!(session, SessionCache::None) && nesting::depth::<Self>(connection) == 1;
        let level = options.isolation.map_or("", isolation_clause);
        let mut script =
            vec![format!("BEGIN {level}READ WRITE"), session.settings(connection, options).await?];
        // Under SERIALIZABLE, a sequential scan of the small progress table would make all partitions conflict.
        let is_serializable =
            options.isolation.map_or(session.is_serializable(), |level| level == Isolation::Serializable);
        mark.scans = match (options.opening.is_claim() && session.can_restore_scans(), is_serializable) {
            (true, _) => Scans::OffForClaim,
            (false, true) => Scans::Off,
            (false, false) => Scans::Unchanged,
        };
        mark.has_no_deferred_triggers = session.has_no_deferred_triggers();
        // `claim_one` has its own planner settings.
        let is_single = matches!(options.opening, Opening::SingleClaim | Opening::CombinedClaim);
        script.extend((mark.scans != Scans::Unchanged && !is_single).then(|| SCANS_OFF.to_owned()));
        script.extend((options.opening == Opening::Search).then(|| SEARCH_SETTINGS.to_owned()));
        script.extend(options.signals_fallback.map(sharing::signal_fallback));
        if options.opening == Opening::CombinedClaim && is_counted {
            (mark.combined_begin, mark.next) = (Some(script.join("; ")), next.take());
            mark.chained_settings =
                session.local(options.limit).filter(|_| options.signals_fallback.is_none());
            return Ok(());
        }
        if next.take().is_some() {
            script.insert(0, "ROLLBACK".to_owned());
        }
        let begin = AssertSqlSafe(script.join("; ")).into_sql_str();
        if is_counted {
            return connection.execute(begin).await.map(drop);
        }
        nesting::begin::<Self>(connection, Some(begin)).await
    }

    async fn join(
        connection: &mut PgConnection,
        mark: &mut TransactionState,
        options: Begin,
    ) -> sqlx::Result<()> {
        mark.is_joined = true;
        // The server refuses this if the transaction has already run a query at another level.
        let level = options.isolation.map(|level| format!("SET TRANSACTION {}; ", isolation_clause(level)));
        connection.execute(AssertSqlSafe(level.unwrap_or_default() + "SAVEPOINT handstamp")).await.map(drop)
    }

    async fn clear_statements(connection: &mut PgConnection) -> sqlx::Result<()> {
        sqlx::Connection::clear_cached_statements(connection).await
    }

    async fn release(connection: &mut PgConnection, is_reserved: bool) -> sqlx::Result<()> {
        if nesting::depth::<Self>(connection) > 0 {
            // Only COMMIT and ROLLBACK lower sqlx's count, and the server logs a warning for either outside a
            // transaction.
            if !is_reserved {
                settings::begin_for_rollback(connection, "BEGIN").await?;
            }
            nesting::rollback::<Self>(connection).await?;
        }
        Ok(())
    }

    async fn commit(
        connection: &mut PgConnection,
        mark: &TransactionState,
        is_cached: bool,
    ) -> sqlx::Result<()> {
        // The next claim can carry its BEGIN only if sqlx need not count that.
        if is_cached && mark.xid.is_some() && nesting::depth::<Self>(connection) == 1 {
            return connection.execute("COMMIT").await.map(drop);
        }
        nesting::commit::<Self>(connection).await
    }

    fn keep_next(session: &mut Session, mark: TransactionState) -> bool {
        session.next = mark.next;
        session.next.is_some()
    }

    async fn claim(
        connection: &mut PgConnection,
        mark: &mut TransactionState,
        request: &ClaimRequest<'_>,
    ) -> sqlx::Result<Claim> {
        let mut claimed = None;
        if request.is_single() {
            let begin = mark.combined_begin.as_deref();
            if let Some((single, transaction, claim)) =
                claim_one::claim(connection, begin, mark.next.take(), request).await?
            {
                (mark.scans, mark.single_claim, claimed) =
                    (Scans::Unchanged, Some(single), Some((transaction, claim)));
            } else if mark.scans != Scans::Unchanged {
                connection.execute(SCANS_OFF).await?;
            }
        }
        let (Claimed { xid, lock_timeout, deadlock_timeout, batch, .. }, mut claim) = match claimed {
            Some(claimed) => claimed,
            None => claim::claim(connection, request, mark.scans).await?,
        };
        if let Some(consumer) = claim.consumer {
            claim.ages = claim::recall(connection, consumer, request, &mut claim.found).await?;
        }
        (mark.xid, mark.batch) = (Some(xid), batch);
        if !mark.is_joined {
            mark.lock_timeout = settings::milliseconds(&lock_timeout);
            mark.commit_deadlock = settings::milliseconds(&deadlock_timeout);
            mark.locks =
                LockLimits { timeout: mark.lock_timeout, patience: None, deadlock: mark.commit_deadlock };
        }
        // A sweep may have pruned a key since the snapshot, which then lacks the new cutoff. The lock fails in that
        // case.
        if claim.uses_snapshot && request.messages.iter().any(|message| message.event_time.is_some()) {
            // Holding the lock would starve the sweeper.
            raw_sql("SAVEPOINT sweep_lock").execute(&mut *connection).await?;
            let lock = query("SELECT FROM handstamp.sweeps WHERE consumer = $1 FOR SHARE");
            lock.bind(claim.consumer.map(|id| id.0)).execute(&mut *connection).await?;
            raw_sql("ROLLBACK TO sweep_lock; RELEASE sweep_lock").execute(&mut *connection).await?;
        }
        if mark.scans == Scans::Off {
            raw_sql("SET LOCAL enable_seqscan TO DEFAULT; SET LOCAL enable_bitmapscan TO DEFAULT")
                .execute(&mut *connection)
                .await?;
        }
        // COMMIT waits for a synchronous standby only if the transaction wrote WAL. A duplicate without a progress row
        // writes none, and would be acknowledged before the original is replicated. Taking a row lock writes WAL.
        if request.partitions.is_empty() && !claim.found.iter().any(|found| found.inserted) {
            let lock = query("SELECT FROM handstamp.consumers WHERE name = $1 FOR KEY SHARE");
            lock.bind(request.consumer).execute(connection).await?;
        }
        Ok(claim)
    }

    async fn recall(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        request: &ClaimRequest<'_>,
        found: &mut [ClaimStatus],
    ) -> sqlx::Result<Vec<Option<Duration>>> {
        claim::recall(connection, consumer, request, found).await
    }

    async fn ending(
        connection: &mut PgConnection,
        mark: &TransactionState,
        _: ConsumerId,
        _: &[u8],
    ) -> sqlx::Result<Ending> {
        match is_open(connection, mark).await {
            Ok(true) => Ok(Ending::StillOpen),
            Ok(false) => Ok(Ending::ByHandler),
            // The current transaction is aborted, or a statement that was still running has failed. Roll back, then ask
            // the server for the status of the transaction that claimed.
            Err(sqlx::Error::Database(_)) => {
                if mark.is_joined && connection.execute("ROLLBACK TO SAVEPOINT handstamp").await.is_ok() {
                    return Ok(Ending::Aborted);
                }
                // Begin again because the caller also rolls back, and the server warns if no transaction is open.
                settings::begin_for_rollback(connection, "ROLLBACK; BEGIN").await?;
                let is_committed = was_committed(connection, mark).await? == Some(true);
                Ok(if is_committed { Ending::ByHandler } else { Ending::Aborted })
            }
            Err(error) => Err(error),
        }
    }

    async fn backend_activity(pool: &PgPool, mark: &TransactionState) -> sqlx::Result<Activity> {
        let Some(xid) = mark.xid.as_deref().and_then(|xid| xid.parse().ok()) else {
            return Ok(Activity::None);
        };
        let mut connection = PgConnection::connect_with(&pool.connect_options()).await?;
        let columns = "coalesce(state, '') NOT LIKE 'idle%', wait_event_type IS NOT DISTINCT FROM 'Lock'";
        let rows =
            connection.fetch_all(locks::of_backend(&format!("{columns}, {}", locks::IS_HIDDEN), xid)).await?;
        connection.close().await?;
        Ok(match rows.first() {
            Some(row) if row.try_get(2)? => Activity::None,
            Some(row) if row.try_get(1)? => Activity::LockWait,
            Some(row) if row.try_get(0)? => Activity::Executing,
            _ => Activity::None,
        })
    }

    async fn unclaim(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        by_day: bool,
        keys: &[&[u8]],
    ) -> sqlx::Result<()> {
        let unclaim = if by_day {
            "DELETE FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = ANY ($2)"
        } else {
            "DELETE FROM handstamp.inbox WHERE consumer = $1 AND key = ANY ($2)"
        };
        query(unclaim).bind(consumer.0).bind(keys).execute(connection).await?;
        Ok(())
    }

    async fn guard(
        connection: &mut PgConnection,
        mark: &mut TransactionState,
        guard: &Guard<'_>,
    ) -> sqlx::Result<Guarded> {
        if guard.may_commit {
            return guard::commit(connection, mark, guard).await;
        }
        if mark.is_joined {
            return Ok(if is_open(connection, mark).await? { Guarded::Passed } else { Guarded::Broken });
        }
        // A deferred trigger could catch a lock timeout, and nothing rolls back a COMMIT. The worker cancels a long wait.
        // COMMIT must outlast the connection. Aborting it would fail every retry of a slow deferred trigger, and repeat a
        // write that a foreign server has committed. The SQL guard makes the same two settings.
        let current: Option<String> = query_scalar(
            "SELECT pg_current_xact_id_if_assigned()::text, set_config('lock_timeout', '0', true),
                    set_config('client_connection_check_interval', '0', true)",
        )
        .fetch_one(connection)
        .await?;
        Ok(if current == mark.xid { Guarded::Passed } else { Guarded::Broken })
    }

    async fn diagnose(
        connection: &mut PgConnection,
        mark: &TransactionState,
        guard: &Guard<'_>,
    ) -> sqlx::Result<GuardFailure> {
        if let Some(failure) = mark.failure {
            return Ok(failure);
        }
        if !mark.row_changed {
            return Ok(GuardFailure::Ended { committed: was_committed(connection, mark).await? });
        }
        guard::diagnose(connection, guard).await
    }
}

fn isolation_clause(level: Isolation) -> &'static str {
    match level {
        Isolation::ReadCommitted => "ISOLATION LEVEL READ COMMITTED ",
        Isolation::RepeatableRead => "ISOLATION LEVEL REPEATABLE READ ",
        Isolation::Serializable => "ISOLATION LEVEL SERIALIZABLE ",
    }
}

/// Returns whether the current transaction is the one that claimed.
async fn is_open(connection: &mut PgConnection, mark: &TransactionState) -> sqlx::Result<bool> {
    let current: Option<String> =
        query_scalar("SELECT pg_current_xact_id_if_assigned()::text").fetch_one(connection).await?;
    Ok(current == mark.xid)
}

/// Returns whether the transaction that claimed has committed, or `None` if the server no longer knows.
async fn was_committed(connection: &mut PgConnection, mark: &TransactionState) -> sqlx::Result<Option<bool>> {
    let status: Option<String> = query_scalar("SELECT pg_xact_status($1::text::xid8)")
        .bind(mark.xid.as_deref())
        .fetch_one(connection)
        .await?;
    Ok(status.map(|status| status == "committed"))
}
