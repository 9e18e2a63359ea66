use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = message_key, retry_for = "0 seconds")]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
