use handstamp_macros::idempotent;
struct PgConnection;

#[idempotent(consumer = "credits", key = message_key, when = header("type"))]
async fn credit(_: &mut PgConnection) -> Result<(), ()> {
    Ok(())
}

fn main() {}
