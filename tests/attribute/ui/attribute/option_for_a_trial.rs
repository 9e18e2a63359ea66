use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "a", key = job_id, dry_run = true)]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
