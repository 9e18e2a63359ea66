//! The database of one seed, and what it says about each event.

use anyhow::Result;
use handstamp_tests::{PrivatePostgres, Proxy};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection as _, PgConnection, PgPool};
use tokio::sync::Mutex;

use crate::faults::soak::report::Violations;

const SCHEMA: &str = "
    CREATE TABLE effects (id bigserial PRIMARY KEY, event int8 NOT NULL, account int8 NOT NULL);
    CREATE FUNCTION event(payload bytea) RETURNS jsonb RETURN convert_from(payload, 'UTF8')::jsonb;
    CREATE VIEW parked AS
        SELECT DISTINCT (event(payload) -> 'number')::int8 AS event, reason,
            (event(payload) -> 'crashes')::bool AND coalesce(replay_error, error) LIKE '%crashed%' AS is_convicted
        FROM handstamp.dead_letters WHERE closed_at IS NULL;";

pub struct Ledger {
    primary: Mutex<PrivatePostgres>,
    /// The address that follows a failover.
    endpoint: Proxy,
    pool: PgPool,
}

#[derive(Default, PartialEq, Eq)]
pub struct Progress {
    /// The events that are applied and have no stored copy left, or are parked as they should be.
    pub finished: u64,
    /// The events that no longer depend on the broker.
    pub taken: u64,
}

impl Ledger {
    pub async fn create() -> Result<Self> {
        let primary = PrivatePostgres::primary().await;
        let endpoint = Proxy::to(&primary.url().parse()?).await;
        let pool = PgPool::connect_with(endpoint.route(primary.url().parse()?)).await?;
        handstamp::migrate(&pool).await?;
        sqlx::raw_sql(SCHEMA).execute(&pool).await?;
        Ok(Self { primary: primary.into(), endpoint, pool })
    }

    pub fn options(&self) -> PgConnectOptions {
        (*self.pool.connect_options()).clone()
    }

    /// Promotes a replica that lacks what is committed while `meanwhile` runs.
    pub async fn fail_over(&self, meanwhile: impl Future<Output = Result<()>>) -> Result<()> {
        let address = self.primary.lock().await.url().parse()?;
        let replication = Proxy::to(&address).await;
        let replica = PrivatePostgres::replica_of(replication.port()).await;
        replication.silence();
        meanwhile.await?;
        let mut primary = self.primary.lock().await;
        primary.stop().await;
        drop(replication);
        sqlx::query("SELECT pg_promote()").execute(&mut PgConnection::connect(replica.url()).await?).await?;
        self.endpoint.redirect(&replica.url().parse()?);
        *primary = replica;
        Ok(())
    }

    pub async fn progress(&self) -> Result<Progress> {
        let _running = self.primary.lock().await;
        let (applied, convicted, parked, copied): (i64, i64, i64, i64) = sqlx::query_as(
            "SELECT (SELECT count(DISTINCT event) FROM effects), count(*) FILTER (WHERE is_convicted),
                 count(DISTINCT event) FILTER (WHERE event NOT IN (SELECT event FROM effects)),
                 count(DISTINCT event) FILTER (WHERE event IN (SELECT event FROM effects))
             FROM parked",
        )
        .fetch_one(&self.pool)
        .await?;
        Ok(Progress {
            finished: (applied - copied + convicted).unsigned_abs(),
            taken: (applied + parked).unsigned_abs(),
        })
    }

    /// Counts the violations among the first `published` events, and describes some of the dead letters.
    pub async fn audit(&self, published: u64, violations: &mut Violations) -> Result<Vec<String>> {
        let Progress { finished, taken } = self.progress().await?;
        let (twice, overtaken): (i64, i64) = sqlx::query_as(
            "SELECT (SELECT count(*) - count(DISTINCT event) FROM effects), count(*) FILTER (WHERE event < newest)
             FROM (SELECT event, max(event) OVER (PARTITION BY account ORDER BY id) AS newest FROM effects) applied",
        )
        .fetch_one(&self.pool)
        .await?;
        (violations.lost, violations.left_parked) =
            (published.saturating_sub(taken), taken.saturating_sub(finished));
        (violations.twice, violations.out_of_order) = (twice.unsigned_abs(), overtaken.unsigned_abs());
        let examples = sqlx::query_scalar(
            "SELECT format('%s events are parked as `%s`, such as %s', count(*), reason, min(event)) FROM parked
             WHERE NOT is_convicted GROUP BY reason",
        );
        Ok(examples.fetch_all(&self.pool).await?)
    }
}
