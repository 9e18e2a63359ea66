//! The service on PostgreSQL, which adds leases, rate limits and daily inbox tables.

use handstamp::Effects;
use sqlx::Postgres;

crate::handlers::shared_handlers!(Postgres);

#[idempotent(consumer = "key-daily", key = uuid(header("event_id")), inbox = by_day, retention = "30 days")]
async fn daily(inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    record(inbox).await
}

#[idempotent(consumer = "charges", key = header("event_id"), when = header("to") == "charges",
    effect = lease("10 seconds"), on_unknown = retry)]
async fn charges(Json(event): Json<Event>, effects: &mut Effects) -> Result<(), BoxError> {
    call_provider(&event, effects).await;
    Ok(())
}

#[idempotent(consumer = "refunds", key = header("event_id"), effect = lease("10 seconds"), on_unknown = park)]
async fn refunds(Json(event): Json<Event>, effects: &mut Effects) -> Result<(), BoxError> {
    call_provider(&event, effects).await;
    Ok(())
}

#[idempotent(consumer = "mails", key = header("event_id"), effect = lease("10 seconds"), on_unknown = retry,
    rate_limit = "1 per hour")]
async fn mails(Json(event): Json<Event>, effects: &mut Effects) -> Result<(), BoxError> {
    call_provider(&event, effects).await;
    Ok(())
}

#[idempotent(consumer = "texts", key = header("event_id"), effect = lease("10 seconds"), on_unknown = retry,
    tenant = header("tenant"), per_tenant(rate_limit = "1 per hour"))]
async fn texts(Json(event): Json<Event>, effects: &mut Effects) -> Result<(), BoxError> {
    call_provider(&event, effects).await;
    Ok(())
}

/// Simulates an external call. In an outage the process exits during the call and leaves its lease behind.
async fn call_provider(event: &Event, effects: &mut Effects) {
    tokio::task::yield_now().await;
    if event.fails() {
        println!("interrupted");
        std::process::exit(0);
    }
    if effects.call().may_have_acted {
        println!("repeating the call");
    }
    let key = effects.call().idempotency_key.clone();
    effects.execute(RECORD, (key, crate::build_label()));
}

async fn apply_other(
    pool: &Pool<Postgres>,
    consumer: &str,
    message: &Message,
) -> Result<Disposition, BoxError> {
    Ok(match consumer {
        "key-daily" => Box::pin(apply::<daily>(pool, message)).await?,
        "charges" => Box::pin(apply::<charges>(pool, message)).await?,
        "refunds" => Box::pin(apply::<refunds>(pool, message)).await?,
        "mails" => Box::pin(apply::<mails>(pool, message)).await?,
        "texts" => Box::pin(apply::<texts>(pool, message)).await?,
        _ => apply_recording(pool, consumer, message).await?,
    })
}

fn subscribe(worker: WorkerBuilder<Postgres, ()>, topic: &str) -> WorkerBuilder<Postgres, ()> {
    worker.group_for::<charges>(format!("{topic}-charges")).consumers(
        handstamp::consumers![orders => topic, reports => topic, ledger => topic, charges => topic],
    )
}
