use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = uuid(header("event_id")), format = json_string(connect))]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
