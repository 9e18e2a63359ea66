//! A trigger that counts the effects in one row, and ignores every error in doing so.

use anyhow::{Result, ensure};
use sqlx::PgConnection;

use crate::faults::soak::traffic::{drain, write_each};
use crate::faults::testbed::Testbed;

/// One transaction. Creating the trigger locks `effects`, so the count starts out exact.
const INSTALL: &str = "
CREATE FUNCTION count_effect() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE effect_count SET counted = counted + 1;
    RETURN NULL;
EXCEPTION WHEN OTHERS THEN
    RETURN NULL;
END $$;
CREATE TRIGGER count_effect AFTER INSERT ON effects FOR EACH ROW EXECUTE FUNCTION count_effect();
CREATE TABLE effect_count AS SELECT count(*) AS initial, count(*) AS counted FROM effects";

/// Installs the trigger and writes a burst, so that the batches of all partitions compete for the row.
pub async fn inject(testbed: &Testbed, burst: u64) -> Result<()> {
    let mut connection = testbed.connect().await?;
    sqlx::raw_sql(INSTALL).execute(&mut connection).await?;
    write_each(testbed, burst).await;
    drain(testbed).await?;
    let has_fired: bool =
        sqlx::query_scalar("SELECT counted > initial FROM effect_count").fetch_one(&mut connection).await?;
    ensure!(has_fired, "the trigger never fired");
    Ok(())
}

/// Returns how many committed effects the trigger did not count.
pub async fn lost_writes(connection: &mut PgConnection) -> Result<u64> {
    let missing = "SELECT (SELECT count(*) FROM effects) - counted FROM effect_count";
    let missing: i64 = sqlx::query_scalar(missing).fetch_one(connection).await?;
    ensure!(missing >= 0, "the trigger counted {} effects that do not exist", -missing);
    Ok(missing.unsigned_abs())
}
