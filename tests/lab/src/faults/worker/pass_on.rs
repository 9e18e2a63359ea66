use std::sync::Arc;

use handstamp::{BoxError, Inbox, Json, Position, Record, State, idempotent};
use sqlx::Postgres;

use super::deposit::{Deposit, HandlerFault, deposit};

/// The next service's topic.
#[derive(Clone, Debug)]
pub struct NextTopic(pub Arc<str>);

/// Like `deposit`, and publishes the event to the next service.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, batch = 500
)]
pub async fn pass_on(
    Json(message): Json<Deposit>,
    position: Position,
    State(next): State<NextTopic>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    // The forwarded event injects no fault.
    let record = Record::to(&*next.0).key(message.account.to_string());
    inbox.publish(record.json(&Deposit { trouble: HandlerFault::None, ..message })?).await?;
    deposit(Json(message), position, inbox).await
}
