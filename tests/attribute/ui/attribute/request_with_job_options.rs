use handstamp::{Reply, idempotent};

#[idempotent(consumer = "order", key = idempotency_key, rate_limit = "5 per second", schedule = every("1 hour"))]
async fn order(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

#[idempotent(consumer = "quote", key = idempotency_key, tenant = header("shop"), per_tenant(running = 1))]
async fn quote(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

fn main() {}
