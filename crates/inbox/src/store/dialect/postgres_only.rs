use std::convert::Infallible;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::Pool;

use super::Dialect;
use crate::failure::Failure;
use crate::store::claim::UnitWait;
use crate::store::consumers::ConsumerId;
use crate::store::days::{Closed, Day};
use crate::store::dead_letters::NewDeadLetter;
use crate::store::effects::{Call, PendingOutput};
use crate::store::footprint::Footprint;
use crate::store::keys;
use crate::store::locks::LockStore;
use crate::store::outbox::Round;
use crate::store::role::RoleStore;
use crate::store::sharing::SharingStore;
use crate::store::sweep::ProcessedAt;
use handstamp_flow::held::UnitLocks;

/// Features and shortcuts that only PostgreSQL has. The defaults suit a database with one writer, no round trips to save
/// and no daily tables.
pub trait PostgresOnly: Dialect + LockStore + RoleStore + SharingStore {
    /// The buffer of recorded statements.
    type Effects: Default + Debug + Send + Sync;

    /// Whether this database supports daily tables.
    const BY_DAY: bool = false;

    /// Sets the `Call` that the next handler call sees.
    fn set_call(_effects: &mut Self::Effects, _call: Call) {}

    /// Discards what the last handler call recorded.
    fn discard_call(_effects: &mut Self::Effects) {}

    /// Takes the result and events of the last handler call.
    fn take_output(_effects: &mut Self::Effects) -> PendingOutput {
        PendingOutput::default()
    }

    /// Runs the recorded statements in order.
    fn write_effects(
        _connection: &mut Self::Connection,
        _effects: &Self::Effects,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    /// Calls `wake` with the consumer of each notification of new jobs, until it loses its connection, which is not one
    /// of the pool's.
    fn listen_for_jobs(
        _pool: &Pool<Self>,
        _wake: impl FnMut(&str) + Send,
    ) -> impl Future<Output = sqlx::Result<Infallible>> + Send {
        std::future::pending()
    }

    /// Returns the days for which a consumer has tables.
    fn days(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<Vec<Day>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Creates a day's table if it does not exist.
    fn make_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Err(no_days()) }
    }

    /// Locks a day against new keys until the transaction ends, if all its keys were claimed before `horizon`.
    fn close_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
        _horizon: ProcessedAt,
    ) -> impl Future<Output = sqlx::Result<Option<Closed>>> + Send {
        async { Ok(None) }
    }

    /// Empties a table that `close_day` has locked.
    fn empty_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Err(no_days()) }
    }

    /// Drops a day's table if it is empty. Returns whether it was dropped.
    fn drop_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Streams a day's keys as CSV with a header. The columns are the key, its claim time and its fingerprint.
    fn read_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
    ) -> impl Future<Output = sqlx::Result<BoxStream<'_, sqlx::Result<Bytes>>>> + Send {
        async { Err(no_days()) }
    }

    /// Returns how many of a day's keys were claimed before `horizon`, and the claim time of its oldest key.
    fn count_day(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _day: Day,
        _horizon: ProcessedAt,
    ) -> impl Future<Output = sqlx::Result<(u64, Option<ProcessedAt>)>> + Send {
        async { Ok((0, None)) }
    }

    /// Waits for all transactions that are inserting keys to end.
    fn wait_for_claims(_connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Moves all of a consumer's keys to the given layout and returns their count.
    fn move_keys(
        _connection: &mut Self::Connection,
        _consumer: ConsumerId,
        _by_day: bool,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send {
        async { Err(no_days()) }
    }

    /// Refuses a server that has daily tables but cannot use them safely.
    fn examine_for_days(_pool: &Pool<Self>) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    /// Blocks other registrations until this transaction ends.
    fn lock_consumers(_connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns whether a key is in the inbox, or committed and about to appear there. May wait for an open claim.
    fn is_committed(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        let processed_at = keys::processed_at::<Self>(connection, consumer, key);
        async move { processed_at.await.map(|at| at.is_some()) }
    }

    /// Inserts stored messages of one consumer and source, in order. Inserts none and returns `false` if one of them
    /// already has a row, or the database has no faster way than `park`.
    fn store_all(
        _connection: &mut Self::Connection,
        _letters: &[NewDeadLetter<'_>],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Makes the transaction's statements use indexes, whatever the table's statistics say.
    fn prepare_search(_connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Locks some shards that have events for a round until the transaction ends, starting at `first`. Skips locked
    /// shards. Returns `None` if the destination has no shards.
    fn hold_shards(
        _connection: &mut Self::Connection,
        _destination: &str,
        _round: &Round,
        _floors: &[i64],
        _first: i16,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<i16>>>> + Send {
        async { Ok(None) }
    }

    /// Starts observing the open transaction.
    fn start_footprint(
        _connection: &mut Self::Connection,
        _footprint: &mut Footprint,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Locks the shards of these outbox events, waiting for a relay that holds them.
    fn lock_shards(
        _connection: &mut Self::Connection,
        _ids: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Takes a consumer's unit locks until the transaction ends.
    fn lock_units(
        _connection: &mut Self::Connection,
        _consumer: &str,
        _locks: UnitLocks,
        _patience: Duration,
    ) -> impl Future<Output = sqlx::Result<UnitWait>> + Send {
        async { Ok(UnitWait::None) }
    }
}

fn no_days() -> sqlx::Error {
    sqlx::Error::Configuration("SQLite keeps all keys in one table".into())
}
