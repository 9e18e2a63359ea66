use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::{PgConnection, Pool, Postgres};

use crate::api::effects::{self, Call, Effects, PendingOutput};
use crate::db::{ConsumerId, planner};
use crate::failure::Failure;
use crate::keys::{self, ProcessedAt};
use crate::retention::days::{Closed, Day, tables};
use crate::store::postgres_only::PostgresOnly;
use crate::transaction::claim::UnitWait;
use crate::transaction::footprint::Footprint;
use crate::transaction::postgres::{footprint, units};
use crate::waiting::NewDeadLetter;
use crate::{consumers, jobs, outbox, server};
use handstamp_flow::relay::Round;
use handstamp_flow::waiting::UnitLocks;

impl PostgresOnly for Postgres {
    type Effects = Effects;

    fn set_call(effects: &mut Effects, call: Call) {
        effects::postgres::set_call(effects, call);
    }

    fn discard_call(effects: &mut Effects) {
        effects::postgres::discard_call(effects);
    }

    fn take_output(effects: &mut Effects) -> PendingOutput {
        effects::postgres::take_output(effects)
    }

    async fn write_effects(connection: &mut PgConnection, effects: &Effects) -> Result<(), Failure> {
        effects::postgres::write(connection, effects).await
    }

    const BY_DAY: bool = true;

    async fn days(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<Vec<Day>> {
        tables::days(connection, consumer).await
    }

    async fn make_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<()> {
        tables::make_day(connection, consumer, day).await
    }

    async fn close_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> sqlx::Result<Option<Closed>> {
        tables::close_day(connection, consumer, day, horizon).await
    }

    async fn empty_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<()> {
        tables::empty_day(connection, consumer, day).await
    }

    async fn drop_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<bool> {
        tables::drop_day(connection, consumer, day).await
    }

    async fn read_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
    ) -> sqlx::Result<BoxStream<'_, sqlx::Result<Bytes>>> {
        tables::read_day(connection, consumer, day).await
    }

    async fn count_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> sqlx::Result<(u64, Option<ProcessedAt>)> {
        tables::count_day(connection, consumer, day, horizon).await
    }

    async fn wait_for_claims(connection: &mut PgConnection) -> sqlx::Result<()> {
        tables::wait_for_claims(connection).await
    }

    async fn move_keys(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        by_day: bool,
    ) -> sqlx::Result<u64> {
        tables::move_keys(connection, consumer, by_day).await
    }

    async fn examine_for_days(pool: &Pool<Postgres>) -> Result<(), Failure> {
        server::postgres::examine_for_days(pool).await
    }

    async fn lock_consumers(connection: &mut PgConnection) -> sqlx::Result<()> {
        consumers::postgres::lock_consumers(connection).await
    }

    async fn is_committed(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<bool> {
        keys::postgres::is_committed(connection, consumer, key).await
    }

    async fn store_all(connection: &mut PgConnection, letters: &[NewDeadLetter<'_>]) -> sqlx::Result<bool> {
        crate::waiting::transitions::store_all(connection, letters).await
    }

    async fn notify_of_job(pool: &sqlx::PgPool, consumer: &str, digest: &[u8]) -> sqlx::Result<bool> {
        jobs::postgres::notify_of_job(pool, consumer, digest).await
    }

    async fn listen_for_jobs(
        pool: &sqlx::PgPool,
        wake: impl FnMut(&str) + Send,
    ) -> sqlx::Result<std::convert::Infallible> {
        jobs::postgres::for_jobs(pool, wake).await
    }

    async fn prepare_search(connection: &mut PgConnection) -> sqlx::Result<()> {
        planner::prepare_search(connection).await
    }

    async fn hold_shards(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
        first: i16,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        outbox::postgres::hold_shards(connection, destination, round, floors, first).await
    }

    async fn start_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        footprint::start_footprint(connection, footprint).await
    }

    async fn lock_shards(connection: &mut PgConnection, ids: &[i64]) -> sqlx::Result<()> {
        outbox::postgres::lock_shards(connection, ids).await
    }

    async fn lock_units(
        connection: &mut PgConnection,
        consumer: &str,
        locks: UnitLocks,
        patience: std::time::Duration,
    ) -> sqlx::Result<UnitWait> {
        units::lock(connection, consumer, locks, patience).await
    }
}
