use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = job_id, on_dead = refund)]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

async fn refund(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
