use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = job_id, on_failure = refund)]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
