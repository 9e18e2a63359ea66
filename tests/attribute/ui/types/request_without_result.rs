use handstamp::{Json, idempotent};
use sqlx::PgConnection;

#[idempotent(consumer = "orders", key = idempotency_key)]
async fn order(Json(id): Json<u32>, _: &mut PgConnection) -> (u16, Json<u32>) {
    (201, Json(id))
}

fn main() {}
