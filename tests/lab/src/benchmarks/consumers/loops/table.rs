//! The table of the hand-written job queue and outbox.

use anyhow::Result;
use shipped::Deposit;
use sqlx::PgConnection;

pub const CREATE: &str = "CREATE TABLE pending (id bigserial PRIMARY KEY, event text NOT NULL, key text NOT NULL, payload text NOT NULL)";
const INSERT: &str = "INSERT INTO pending (event, key, payload) VALUES (gen_random_uuid()::text, $1, $2)";
const INSERT_ALL: &str = "
INSERT INTO pending (event, key, payload) SELECT gen_random_uuid()::text, * FROM unnest($1::text[], $2::text[])";
const TAKE: &str = "
WITH taken AS (DELETE FROM pending
               WHERE id = ANY (ARRAY (SELECT id FROM pending ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED))
               RETURNING *)
SELECT event, key, payload FROM taken ORDER BY id";

/// Event id, message key and payload.
pub type Row = (String, String, String);

pub async fn insert(connection: &mut PgConnection, deposit: &Deposit) -> Result<()> {
    let payload = serde_json::to_string(deposit)?;
    sqlx::query(INSERT).bind(deposit.account.to_string()).bind(payload).execute(connection).await?;
    Ok(())
}

pub async fn insert_all(connection: &mut PgConnection, deposits: &[Deposit]) -> Result<()> {
    let keys: Vec<_> = deposits.iter().map(|deposit| deposit.account.to_string()).collect();
    let payloads = deposits.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
    sqlx::query(INSERT_ALL).bind(keys).bind(payloads).execute(connection).await?;
    Ok(())
}

/// Deletes and returns the oldest unlocked rows.
pub async fn take(connection: &mut PgConnection, limit: u16) -> sqlx::Result<Vec<Row>> {
    sqlx::query_as(TAKE).bind(i64::from(limit)).fetch_all(connection).await
}
