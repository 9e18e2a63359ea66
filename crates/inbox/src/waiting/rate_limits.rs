//! Stores the last permit of each consumer and tenant that has a rate limit.
//!
//! A tenant's are rows of `versions`, which maps a consumer and bytes to a number. A table of their own would need new grants.

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use sqlx::Pool;

use crate::db::{ConsumerId, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::waiting::Tenant;
use handstamp_flow::{RateDecision, RateLimit, TenantPermits};

/// The first byte of the `entity` of a tenant's last permit.
const TAKEN: u8 = 2;
/// The same for its last reserved one. A lease must not wait for a call's lock.
const RESERVED: u8 = 3;

fn entity(kind: u8, tenant: &[u8]) -> Vec<u8> {
    [&[kind][..], &Sha256::digest(tenant)].concat()
}

/// The answers of a call's rate limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permits {
    /// The answer of the consumer's limit, if it was asked.
    pub consumer: Option<RateDecision>,
    /// The time until its tenant's next permit, if that has not come.
    pub tenant_wait: Option<Duration>,
}

impl Permits {
    pub(crate) fn are_refused(self) -> bool {
        self.tenant_wait.is_some() || self.consumer.is_some_and(|decision| decision.permit.is_none())
    }
}

/// Takes the next permit of both limits, or of neither. Other processes wait until the transaction ends.
pub(crate) async fn take_permits<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    limit: Option<RateLimit>,
    tenant: Option<(&[u8], RateLimit)>,
) -> sqlx::Result<Permits> {
    let (mut permits, mut of_tenant) = (Permits::default(), None);
    if let Some((tenant, limit)) = tenant {
        let entity = entity(TAKEN, tenant);
        let (last, now) = sql("
            INSERT INTO handstamp.versions AS known (consumer, entity, version) VALUES ($1, $2, 0)
            ON CONFLICT (consumer, entity) DO UPDATE SET version = known.version
            RETURNING version, {micros {clock}}, set_config('idle_in_transaction_session_timeout', '2s', true)")
        .bind(consumer.0)
        .bind(&entity)
        .fetch_one(connection)
        .await?;
        let RateDecision { permit, wait_micros } = limit.admit(last, now);
        let Some(permit) = permit else {
            return Ok(Permits { tenant_wait: Some(Duration::from_micros(wait_micros)), ..permits });
        };
        of_tenant = Some((entity, permit));
    }
    if let Some(limit) = limit {
        permits.consumer = Some(take_permit::<DB>(connection, consumer, limit).await?);
    }
    if let Some((entity, permit)) = of_tenant.filter(|_| !permits.are_refused()) {
        store::<DB>(connection, consumer, vec![entity], vec![permit]).await?;
    }
    Ok(permits)
}

async fn take_permit<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    limit: RateLimit,
) -> sqlx::Result<RateDecision> {
    // The upsert locks the row, and only then reads the clock. A process that freezes with this lock stops all calls, so the
    // server soon ends its transaction.
    let (last, now) = sql("
        INSERT INTO handstamp.rate_limits AS known (consumer, last_micros) VALUES ($1, 0)
        ON CONFLICT (consumer) DO UPDATE SET last_micros = known.last_micros
        RETURNING last_micros, {micros {clock}}, set_config('idle_in_transaction_session_timeout', '2s', true)")
    .bind(consumer.0)
    .fetch_one(connection)
    .await?;
    let decision = limit.admit(last, now);
    if let Some(permit) = decision.permit {
        let update = sql("UPDATE handstamp.rate_limits SET last_micros = $2 WHERE consumer = $1");
        update.bind(consumer.0).bind(permit).execute(connection).await?;
    }
    Ok(decision)
}

/// Reads the permits of tenants, in their order.
pub(crate) async fn of_tenants<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    tenants: &[Tenant],
) -> sqlx::Result<Vec<TenantPermits>> {
    let entities = |kind| tenants.iter().map(|tenant| entity(kind, tenant.name())).collect::<Vec<_>>();
    let rows: Vec<(i64, i64, i64)> = sql("
        SELECT coalesce((SELECT version FROM handstamp.versions WHERE consumer = $1 AND entity = taken), 0),
               coalesce((SELECT version FROM handstamp.versions WHERE consumer = $1 AND entity = reserved), 0),
               {micros {statement_time}}
        FROM unnest($2::bytea[], $3::bytea[]) WITH ORDINALITY AS t (taken, reserved, place) ORDER BY place")
    .bind(consumer.0)
    .bind_list(entities(TAKEN))
    .bind_list(entities(RESERVED))
    .fetch_all(connection)
    .await?;
    Ok(rows.into_iter().map(|(taken, reserved, now)| TenantPermits { taken, reserved, now }).collect())
}

/// Stores the last permit that a lease has reserved for each tenant.
pub(crate) async fn reserve<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    permits: Vec<(Tenant, i64)>,
) -> sqlx::Result<()> {
    let (entities, permits): (Vec<_>, Vec<_>) =
        permits.into_iter().map(|(tenant, permit)| (entity(RESERVED, tenant.name()), permit)).unzip();
    if entities.is_empty() { Ok(()) } else { store::<DB>(connection, consumer, entities, permits).await }
}

async fn store<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    entities: Vec<Vec<u8>>,
    permits: Vec<i64>,
) -> sqlx::Result<()> {
    sql("
        INSERT INTO handstamp.versions (consumer, entity, version) SELECT $1, * FROM unnest($2::bytea[], $3::int8[])
        ON CONFLICT (consumer, entity) DO UPDATE SET version = excluded.version")
    .bind(consumer.0)
    .bind_list(entities)
    .bind_list(permits)
    .execute(connection)
    .await
    .map(drop)
}

/// Deletes some of the permits of tenants that are older than any period.
pub async fn prune<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        DELETE FROM handstamp.versions WHERE consumer = $1 AND entity = ANY (ARRAY(
            SELECT entity FROM handstamp.versions
            WHERE consumer = $1 AND entity > $2 AND entity < $3 AND version < {micros {now + -172800}}
            LIMIT 10000 FOR UPDATE SKIP LOCKED))")
    .persistent(false)
    .bind(consumer.0)
    .bind(&[TAKEN][..])
    .bind(&[RESERVED + 1][..])
    .execute(transaction.connection())
    .timed::<DB>("pruning permits")
    .await?;
    transaction.commit().await
}
