//! What SQLite does in place of PostgreSQL's features. It has one writer, no round trips to save and no daily tables.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::{Pool, Sqlite, SqliteConnection};

use crate::api::effects::{Call, PendingOutput};
use crate::db::ConsumerId;
use crate::failure::Failure;
use crate::keys::{self, ProcessedAt};
use crate::retention::days::{Closed, Day};
use crate::store::postgres_only::PostgresOnly;
use crate::transaction::claim::UnitWait;
use crate::transaction::footprint::Footprint;
use crate::waiting::NewDeadLetter;
use handstamp_flow::relay::Round;
use handstamp_flow::waiting::UnitLocks;

impl PostgresOnly for Sqlite {
    /// No handler can take `Effects`.
    type Effects = ();

    const BY_DAY: bool = false;

    fn set_call((): &mut (), _: Call) {}

    fn discard_call((): &mut ()) {}

    fn take_output((): &mut ()) -> PendingOutput {
        PendingOutput::default()
    }

    async fn write_effects(_: &mut SqliteConnection, (): &()) -> Result<(), Failure> {
        Ok(())
    }

    async fn notify_of_job(_: &Pool<Self>, _: &str, _: &[u8]) -> sqlx::Result<bool> {
        Ok(true)
    }

    /// Other processes find new jobs by polling.
    async fn listen_for_jobs(_: &Pool<Self>, _: impl FnMut(&str) + Send) -> sqlx::Result<Infallible> {
        std::future::pending().await
    }

    async fn days(_: &mut SqliteConnection, _: ConsumerId) -> sqlx::Result<Vec<Day>> {
        Ok(Vec::new())
    }

    async fn make_day(_: &mut SqliteConnection, _: ConsumerId, _: Day) -> sqlx::Result<()> {
        Err(no_days())
    }

    async fn close_day(
        _: &mut SqliteConnection,
        _: ConsumerId,
        _: Day,
        _: ProcessedAt,
    ) -> sqlx::Result<Option<Closed>> {
        Ok(None)
    }

    async fn empty_day(_: &mut SqliteConnection, _: ConsumerId, _: Day) -> sqlx::Result<()> {
        Err(no_days())
    }

    async fn drop_day(_: &mut SqliteConnection, _: ConsumerId, _: Day) -> sqlx::Result<bool> {
        Ok(false)
    }

    async fn read_day(
        _: &mut SqliteConnection,
        _: ConsumerId,
        _: Day,
    ) -> sqlx::Result<BoxStream<'_, sqlx::Result<Bytes>>> {
        Err(no_days())
    }

    async fn count_day(
        _: &mut SqliteConnection,
        _: ConsumerId,
        _: Day,
        _: ProcessedAt,
    ) -> sqlx::Result<(u64, Option<ProcessedAt>)> {
        Ok((0, None))
    }

    /// The write lock already excludes every other transaction.
    async fn wait_for_claims(_: &mut SqliteConnection) -> sqlx::Result<()> {
        Ok(())
    }

    async fn move_keys(_: &mut SqliteConnection, _: ConsumerId, _: bool) -> sqlx::Result<u64> {
        Err(no_days())
    }

    async fn examine_for_days(_: &Pool<Self>) -> Result<(), Failure> {
        Ok(())
    }

    /// The write lock already excludes every other transaction.
    async fn lock_consumers(_: &mut SqliteConnection) -> sqlx::Result<()> {
        Ok(())
    }

    async fn is_committed(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<bool> {
        Ok(keys::processed_at::<Self>(connection, consumer, key).await?.is_some())
    }

    async fn store_all(_: &mut SqliteConnection, _: &[NewDeadLetter<'_>]) -> sqlx::Result<bool> {
        Ok(false)
    }

    async fn prepare_search(_: &mut SqliteConnection) -> sqlx::Result<()> {
        Ok(())
    }

    async fn hold_shards(
        _: &mut SqliteConnection,
        _: &str,
        _: &Round,
        _: &[i64],
        _: i16,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        Ok(None)
    }

    async fn start_footprint(_: &mut SqliteConnection, _: &mut Footprint) -> sqlx::Result<()> {
        Ok(())
    }

    /// The outbox has no shards. A lease excludes other relays.
    async fn lock_shards(_: &mut SqliteConnection, _: &[i64]) -> sqlx::Result<()> {
        Ok(())
    }

    /// The write lock already excludes every other transaction.
    async fn lock_units(
        _: &mut SqliteConnection,
        _: &str,
        _: UnitLocks,
        _: Duration,
    ) -> sqlx::Result<UnitWait> {
        Ok(UnitWait::None)
    }
}

fn no_days() -> sqlx::Error {
    sqlx::Error::Configuration("SQLite keeps all keys in one table".into())
}
