use handstamp_macros::idempotent;
struct PgConnection;

#[idempotent(consumer = "credits", key = json("$.order.id"))]
async fn credit(_: &mut PgConnection) -> Result<(), ()> {
    Ok(())
}

fn main() {}
