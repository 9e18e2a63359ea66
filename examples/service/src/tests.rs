//! These tests need PostgreSQL at `DATABASE_URL`, and no Kafka.

use std::time::Duration;

use handstamp::testing::{
    advance, enqueued, json_message, parked, published, run_pending, torture, torture_with_state,
};
use handstamp::{
    BoxError, Disposition, Failure, Message, Reply, Request, Scope, Worker, apply, apply_with_state, respond,
};
use serde_json::{Value, json};
use sqlx::PgPool;

use crate::build_worker;
use crate::handlers::{
    TIME_TO_PAY, Warehouse, expire_order, fulfil, place_order, record_payment, report_stock,
};

async fn run_worker(pool: &PgPool) -> Result<usize, Failure> {
    run_pending(&build_worker(pool, Warehouse("north".into()))).await
}

fn order(key: &str, quantity: i32) -> Request {
    let request = Request::new(Scope::new("ada"), "POST", "/orders").header("Idempotency-Key", key);
    request.body(json!({ "sku": "tea", "quantity": quantity }).to_string())
}

async fn post(pool: &PgPool, key: &str, quantity: i32) -> Reply {
    respond::<place_order>(pool, order(key, quantity)).await
}

/// Registers the handlers, places an order and returns its id.
async fn place(pool: &PgPool, key: &str, quantity: i32) -> Result<String, BoxError> {
    run_worker(pool).await?;
    let reply: Value = serde_json::from_slice(&post(pool, key, quantity).await.body)?;
    Ok(reply["id"].as_str().ok_or_else(|| reply.to_string())?.to_owned())
}

async fn number(pool: &PgPool, sql: &'static str) -> sqlx::Result<i64> {
    sqlx::query_scalar(sql).fetch_one(pool).await
}

fn payment(id: &str, order_id: &str) -> Message {
    let data = json!({ "object": { "metadata": { "order_id": order_id } } });
    json_message(
        id,
        &json!({ "id": id, "created": 1_799_064_000, "type": "payment_intent.succeeded", "data": data }),
    )
}

#[sqlx::test]
async fn a_repeated_request_is_charged_once(pool: PgPool) -> Result<(), BoxError> {
    let id = place(&pool, "a", 2).await?;
    assert_eq!(place(&pool, "a", 2).await?, id);
    assert_eq!(post(&pool, "a", 3).await.status, 422);
    assert_eq!(post(&pool, "b", 0).await.status, 422);
    run_worker(&pool).await?;
    assert_eq!(number(&pool, "SELECT count(*) FROM provider_charges").await?, 1);
    assert_eq!(number(&pool, "SELECT reserved FROM stock").await?, 2);
    Ok(())
}

#[sqlx::test]
async fn an_interrupted_request_places_one_order(pool: PgPool) -> Result<(), BoxError> {
    run_worker(&pool).await?;
    let orders = async || number(&pool, "SELECT count(*) FROM orders").await.expect("the orders");
    let requests = [order("a", 2).into_message()?, order("b", 1).into_message()?];
    torture::<place_order>(&pool, &requests, orders).await?;
    assert_eq!(orders().await, 2);
    Ok(())
}

#[sqlx::test]
async fn an_unpaid_order_releases_its_stock(pool: PgPool) -> Result<(), BoxError> {
    let id = place(&pool, "a", 2).await?;
    advance::<expire_order>(&pool, TIME_TO_PAY).await?;
    run_worker(&pool).await?;
    assert_eq!(number(&pool, "SELECT reserved FROM stock").await?, 0);
    assert_eq!(apply::<record_payment>(&pool, &payment("evt_1", &id)).await?, Disposition::Parked);
    Ok(())
}

#[sqlx::test]
async fn the_stock_is_reported_each_night(pool: PgPool) -> Result<(), BoxError> {
    place(&pool, "a", 2).await?;
    run_worker(&pool).await?;
    for _ in 0..2 {
        // The longest night has an extra hour.
        advance::<report_stock>(&pool, Duration::from_hours(25)).await?;
        run_worker(&pool).await?;
    }
    let nights = number(&pool, "SELECT count(DISTINCT night) FROM stock_reports WHERE reserved = 2").await?;
    assert_eq!(number(&pool, "SELECT count(*) FROM stock_reports").await?, nights);
    assert!((2..=3).contains(&nights), "50 hours have two or three nights, not {nights}");
    Ok(())
}

#[sqlx::test]
async fn an_expired_order_is_not_charged(pool: PgPool) -> Result<(), BoxError> {
    place(&pool, "a", 2).await?;
    advance::<expire_order>(&pool, TIME_TO_PAY).await?;
    // This worker lacks `charge`, so that job waits, as in a provider's outage.
    run_pending(&Worker::builder(pool.clone()).consume_enqueued::<expire_order>()).await?;
    assert_eq!(run_worker(&pool).await?, 3, "the charge's job and the order's two events");
    assert_eq!(number(&pool, "SELECT count(*) FROM provider_charges").await?, 0);
    Ok(())
}

#[sqlx::test]
async fn a_payment_that_overtakes_the_fired_timer_keeps_its_order(pool: PgPool) -> Result<(), BoxError> {
    let id = place(&pool, "a", 2).await?;
    advance::<expire_order>(&pool, TIME_TO_PAY).await?;
    assert_eq!(enqueued::<expire_order>(&pool).await?.len(), 1);
    apply::<record_payment>(&pool, &payment("evt_1", &id)).await?;
    run_worker(&pool).await?;
    assert_eq!(number(&pool, "SELECT count(*) FROM orders WHERE paid AND NOT cancelled").await?, 1);
    Ok(())
}

#[sqlx::test]
async fn a_paid_order_is_reserved_and_shipped_once(pool: PgPool) -> Result<(), BoxError> {
    let id = place(&pool, "a", 2).await?;
    apply::<record_payment>(&pool, &payment("evt_1", &id)).await?;
    let events: Vec<_> = published(&pool).await?.into_iter().map(|event| event.message).collect();
    let totals = async || {
        let totals = "SELECT (SELECT sum(reserved)::int8 FROM stock), (SELECT count(*) FROM shipments)";
        sqlx::query_as::<_, (Option<i64>, i64)>(totals).fetch_one(&pool).await.expect("the totals")
    };
    torture_with_state::<fulfil>(&pool, &Warehouse("north".into()), &events, totals).await?;
    assert_eq!(totals().await, (Some(2), 1));
    Ok(())
}

#[sqlx::test]
async fn a_new_event_type_is_parked(pool: PgPool) -> Result<(), BoxError> {
    handstamp::migrate(&pool).await?;
    let event = json_message("1", &json!({ "type": "gift_wrapped", "order_id": "a" }));
    assert_eq!(
        apply_with_state::<fulfil>(&pool, &Warehouse("north".into()), &event).await?,
        Disposition::Parked
    );
    Ok(())
}

#[sqlx::test]
async fn a_payment_without_an_order_is_parked(pool: PgPool) -> Result<(), BoxError> {
    handstamp::migrate(&pool).await?;
    apply::<record_payment>(&pool, &payment("evt_1", "missing")).await?;
    assert_eq!(parked(&pool).await?[0].error, "order missing is unknown, cancelled or already paid");
    Ok(())
}
