use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::{PgConnection, Pool, Postgres};

use super::effects::Effects;
use super::{consumers, days, effects, footprint, held, keys, outbox, server};
use crate::failure::Failure;
use crate::store::claim::UnitWait;
use crate::store::consumers::ConsumerId;
use crate::store::days::{Closed, Day};
use crate::store::dead_letters::NewDeadLetter;
use crate::store::dialect::PostgresOnly;
use crate::store::effects::{Call, PendingOutput};
use crate::store::footprint::Footprint;
use crate::store::outbox::Round;
use crate::store::sweep::ProcessedAt;
use handstamp_flow::waiting::UnitLocks;

impl PostgresOnly for Postgres {
    type Effects = Effects;

    fn set_call(effects: &mut Effects, call: Call) {
        effects::set_call(effects, call);
    }

    fn discard_call(effects: &mut Effects) {
        effects::discard_call(effects);
    }

    fn take_output(effects: &mut Effects) -> PendingOutput {
        effects::take_output(effects)
    }

    async fn write_effects(connection: &mut PgConnection, effects: &Effects) -> Result<(), Failure> {
        effects::write(connection, effects).await
    }

    const BY_DAY: bool = true;

    async fn days(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<Vec<Day>> {
        days::days(connection, consumer).await
    }

    async fn make_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<()> {
        days::make_day(connection, consumer, day).await
    }

    async fn close_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> sqlx::Result<Option<Closed>> {
        days::close_day(connection, consumer, day, horizon).await
    }

    async fn empty_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<()> {
        days::empty_day(connection, consumer, day).await
    }

    async fn drop_day(connection: &mut PgConnection, consumer: ConsumerId, day: Day) -> sqlx::Result<bool> {
        days::drop_day(connection, consumer, day).await
    }

    async fn read_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
    ) -> sqlx::Result<BoxStream<'_, sqlx::Result<Bytes>>> {
        days::read_day(connection, consumer, day).await
    }

    async fn count_day(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> sqlx::Result<(u64, Option<ProcessedAt>)> {
        days::count_day(connection, consumer, day, horizon).await
    }

    async fn wait_for_claims(connection: &mut PgConnection) -> sqlx::Result<()> {
        days::wait_for_claims(connection).await
    }

    async fn move_keys(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        by_day: bool,
    ) -> sqlx::Result<u64> {
        days::move_keys(connection, consumer, by_day).await
    }

    async fn examine_for_days(pool: &Pool<Postgres>) -> Result<(), Failure> {
        server::examine_for_days(pool).await
    }

    async fn lock_consumers(connection: &mut PgConnection) -> sqlx::Result<()> {
        consumers::lock_consumers(connection).await
    }

    async fn is_committed(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<bool> {
        keys::is_committed(connection, consumer, key).await
    }

    async fn store_all(connection: &mut PgConnection, letters: &[NewDeadLetter<'_>]) -> sqlx::Result<bool> {
        crate::store::transitions::store_all(connection, letters).await
    }

    async fn notify_of_job(pool: &sqlx::PgPool, consumer: &str, digest: &[u8]) -> sqlx::Result<bool> {
        super::listen::notify_of_job(pool, consumer, digest).await
    }

    async fn listen_for_jobs(
        pool: &sqlx::PgPool,
        wake: impl FnMut(&str) + Send,
    ) -> sqlx::Result<std::convert::Infallible> {
        super::listen::for_jobs(pool, wake).await
    }

    async fn prepare_search(connection: &mut PgConnection) -> sqlx::Result<()> {
        held::prepare_search(connection).await
    }

    async fn hold_shards(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
        first: i16,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        outbox::hold_shards(connection, destination, round, floors, first).await
    }

    async fn start_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        footprint::start_footprint(connection, footprint).await
    }

    async fn lock_shards(connection: &mut PgConnection, ids: &[i64]) -> sqlx::Result<()> {
        outbox::lock_shards(connection, ids).await
    }

    async fn lock_units(
        connection: &mut PgConnection,
        consumer: &str,
        locks: UnitLocks,
        patience: std::time::Duration,
    ) -> sqlx::Result<UnitWait> {
        super::transaction::units::lock(connection, consumer, locks, patience).await
    }
}
