use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "a", key = job_id, retries = 10, backoff = "exponential")]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
