use handstamp::{Reply, idempotent};

#[idempotent(consumer = "parks", key = idempotency_key, on_failure = park)]
async fn parks(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

#[idempotent(consumer = "retries", key = idempotency_key, attempts = 3)]
async fn retries(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

#[idempotent(consumer = "stores", key = idempotency_key, mode = stored)]
async fn stores(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

#[idempotent(consumer = "filters", key = idempotency_key, when = header("type") == "a")]
async fn filters(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

fn main() {}
