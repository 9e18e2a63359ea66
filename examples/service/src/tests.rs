//! These tests need PostgreSQL at `DATABASE_URL`, and no Kafka.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use handstamp::testing::{json_message, parked, published, torture_with_state};
use handstamp::{BoxError, Disposition, Message, Outbox, apply, apply_with_state};
use serde_json::json;
use sqlx::PgPool;

use crate::api::{Api, place_order};
use crate::error::Error;
use crate::events::OrderEvent;
use crate::handlers::{Warehouse, fulfil, record_payment};
use crate::repository::Order;

async fn place(pool: &PgPool, id: &str, quantity: i32) -> Result<StatusCode, Error> {
    handstamp::migrate(pool).await.expect("the inbox tables");
    let api = Api { pool: pool.clone(), outbox: Outbox::without_relay() };
    place_order(State(api), Json(Order { id: id.into(), sku: "tea".into(), quantity, paid: false })).await
}

fn payment(id: &str, order_id: &str) -> Message {
    let data = json!({ "object": { "metadata": { "order_id": order_id } } });
    json_message(id, &json!({ "id": id, "type": "payment_intent.succeeded", "data": data }))
}

#[sqlx::test]
async fn a_repeated_request_publishes_one_event(pool: PgPool) -> Result<(), BoxError> {
    assert_eq!(place(&pool, "a", 2).await?, StatusCode::CREATED);
    assert_eq!(place(&pool, "a", 2).await?, StatusCode::OK);
    assert!(matches!(place(&pool, "a", 3).await, Err(Error::Conflict(_))));
    let events = published(&pool).await?;
    assert_eq!(events.len(), 1);
    let placed = OrderEvent::Placed { order_id: "a".into(), sku: "tea".into(), quantity: 2 };
    assert_eq!(events[0].message.json::<OrderEvent>()?, placed);
    Ok(())
}

#[sqlx::test]
async fn a_paid_order_is_reserved_and_shipped_once(pool: PgPool) -> Result<(), BoxError> {
    place(&pool, "a", 2).await?;
    apply::<record_payment>(&pool, &payment("evt_1", "a")).await?;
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
async fn a_new_event_type_is_ignored(pool: PgPool) -> Result<(), BoxError> {
    handstamp::migrate(&pool).await?;
    let event = json_message("1", &json!({ "type": "gift_wrapped", "order_id": "a" }));
    assert_eq!(
        apply_with_state::<fulfil>(&pool, &Warehouse("north".into()), &event).await?,
        Disposition::Applied
    );
    Ok(())
}

#[sqlx::test]
async fn a_payment_without_an_order_is_parked(pool: PgPool) -> Result<(), BoxError> {
    handstamp::migrate(&pool).await?;
    apply::<record_payment>(&pool, &payment("evt_1", "missing")).await?;
    assert_eq!(parked(&pool).await?[0].error, "order missing is unknown or already paid");
    Ok(())
}
