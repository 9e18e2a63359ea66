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

#[idempotent(
    consumer = "reads",
    key = idempotency_key,
    format = connect,
    start_at = latest,
    on_tombstone = park,
    on_out_of_range = earliest,
    retention = "7 days",
    event_time = json("/at"),
    on_late = skip,
    on_collision = skip,
    inbox = by_day,
    newer(json("/version"), per = json("/id"), equal = skip),
)]
async fn reads(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

#[idempotent(
    consumer = "schedules",
    key = idempotency_key,
    order = key,
    sequence(json("/version"), per = json("/id"), first = 1),
    batch = 2,
    workers = 2,
    retry_for = "1 hour",
    breaker = off,
    park_limit = 5,
    on_stuck = park,
    on_unknown = park,
    check = ask,
)]
async fn schedules(_: &mut sqlx::PgConnection) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

fn main() {}
