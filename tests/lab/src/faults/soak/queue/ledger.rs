//! The database of one seed, and what it says about each event.

use anyhow::Result;
use handstamp_tests::TestDatabase;

use crate::faults::soak::report::Violations;

const SCHEMA: &str = "
    CREATE TABLE effects (id bigserial PRIMARY KEY, event int8 NOT NULL, account int8 NOT NULL);
    CREATE FUNCTION event(payload bytea) RETURNS jsonb RETURN convert_from(payload, 'UTF8')::jsonb;
    CREATE VIEW parked AS
        SELECT DISTINCT (event(payload) -> 'number')::int8 AS event, reason,
            (event(payload) -> 'crashes')::bool AND coalesce(replay_error, error) LIKE '%crashed%' AS is_convicted
        FROM handstamp.dead_letters WHERE closed_at IS NULL;";

pub struct Ledger {
    pub database: TestDatabase,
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
        let database = TestDatabase::with_inbox().await;
        sqlx::raw_sql(SCHEMA).execute(database.pool()).await?;
        Ok(Self { database })
    }

    pub async fn progress(&self) -> Result<Progress> {
        let (applied, convicted, parked, copied): (i64, i64, i64, i64) = sqlx::query_as(
            "SELECT (SELECT count(DISTINCT event) FROM effects), count(*) FILTER (WHERE is_convicted),
                 count(DISTINCT event) FILTER (WHERE event NOT IN (SELECT event FROM effects)),
                 count(DISTINCT event) FILTER (WHERE event IN (SELECT event FROM effects))
             FROM parked",
        )
        .fetch_one(self.database.pool())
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
        .fetch_one(self.database.pool())
        .await?;
        (violations.lost, violations.left_parked) =
            (published.saturating_sub(taken), taken.saturating_sub(finished));
        (violations.twice, violations.out_of_order) = (twice.unsigned_abs(), overtaken.unsigned_abs());
        let examples = sqlx::query_scalar(
            "SELECT format('%s events are parked as `%s`, such as %s', count(*), reason, min(event)) FROM parked
             WHERE NOT is_convicted GROUP BY reason",
        );
        Ok(examples.fetch_all(self.database.pool()).await?)
    }
}
