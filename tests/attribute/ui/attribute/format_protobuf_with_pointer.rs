use handstamp::idempotent;
use sqlx::PgConnection;

#[idempotent(consumer = "credits", key = uuid(header("event_id")), format = protobuf, when = json("/live") == true)]
async fn credit(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
