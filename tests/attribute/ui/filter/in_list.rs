use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = message_key, when = json("/type") in ["a", "b"])]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
