use handstamp::{Reply, idempotent};

#[idempotent(consumer = "order", key = idempotency_key, on_dead = refund)]
async fn order(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

fn main() {}
