use handstamp_macros::idempotent;
struct PgConnection;

#[idempotent(consumer = "credits", key = message_key, atempts = 3)]
async fn credit(_: &mut PgConnection) -> Result<(), ()> {
    Ok(())
}

fn main() {}
