use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "a", key = job_id, workers = WORKERS)]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
