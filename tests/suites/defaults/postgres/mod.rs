use handstamp_tests::TestDatabase;
use sqlx::PgPool;

#[path = "../both/mod.rs"]
mod both;
mod transactions;

type Store = sqlx::Postgres;
type Connection = sqlx::PgConnection;
type Keeper = TestDatabase;

/// What precedes the names of the inbox's tables.
const PREFIX: &str = "handstamp.";
const SERIAL: &str = "bigserial";
const BYTES: &str = "bytea";
const NOW: &str = "now()";
const HOUR: &str = "interval '1 hour'";

async fn new_database() -> (PgPool, Keeper) {
    let database = TestDatabase::with_inbox().await;
    (database.pool().clone(), database)
}
