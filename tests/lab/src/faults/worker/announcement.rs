//! The outbox event that each deposit publishes in the soak test.

use std::sync::OnceLock;

use handstamp::{Inbox, Record};
use sqlx::Postgres;

use super::deposit::Deposit;

/// So few that every message key has many events.
const KEYS: i64 = 20;

static TOPIC: OnceLock<String> = OnceLock::new();

/// Makes this process's deposits publish to `topic`.
pub fn enable(topic: &str) {
    TOPIC.get_or_init(|| topic.to_owned());
}

/// Publishes the deposit's event number, if that is enabled.
pub async fn publish(deposit: &Deposit, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
    if let Some(topic) = TOPIC.get() {
        let record = Record::to(topic).key((deposit.account % KEYS).to_string());
        inbox.publish(record.payload(deposit.event.to_string())).await?;
    }
    Ok(())
}
