use handstamp::{Caller, idempotent};
use sqlx::PgConnection;

#[idempotent(consumer = "a", key = header("id"))]
async fn credit(_: Caller, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
