//! Handlers that publish each deposit after its writes.

use handstamp::{BoxError, Effects, EventId, Inbox, Json, Record, State, idempotent};
use sqlx::Postgres;

use crate::handlers::{credit, credit_all, record};
use crate::{Deposit, Work};

#[idempotent(consumer = "wallet-credits", key = header("event_id"), batch = 500)]
pub async fn credit_and_publish(
    event: EventId,
    Json(deposit): Json<Deposit>,
    State(work): State<Work>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    let output = credited(&work, &deposit)?;
    credit(event, Json(deposit), State(work), inbox).await?;
    inbox.publish(output).await?;
    Ok(())
}

#[idempotent(consumer = "wallet-credits", key = header("event_id"))]
pub fn record_and_publish(
    event: EventId,
    Json(deposit): Json<Deposit>,
    State(work): State<Work>,
    effects: &mut Effects,
) -> Result<(), BoxError> {
    let output = credited(&work, &deposit)?;
    record(event, Json(deposit), State(work), effects)?;
    effects.publish(output);
    Ok(())
}

#[idempotent(consumer = "wallet-credits", key = header("event_id"), batch = 5_000)]
pub async fn credit_and_publish_all(
    events: Vec<EventId>,
    deposits: Vec<Json<Deposit>>,
    State(work): State<Work>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    let outputs =
        deposits.iter().map(|Json(deposit)| credited(&work, deposit)).collect::<Result<Vec<_>, _>>()?;
    credit_all(events, deposits, State(work), inbox).await?;
    inbox.publish_all(outputs).await?;
    Ok(())
}

fn credited(work: &Work, deposit: &Deposit) -> Result<Record, BoxError> {
    let topic = work.publish_to.as_deref().ok_or("no topic to publish to")?;
    Ok(Record::to(topic).key(deposit.account.to_string()).json(deposit)?)
}
