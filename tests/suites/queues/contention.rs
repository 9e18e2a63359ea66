//! Concurrent batches from one queue that write the same rows.

use handstamp::{BoxError, EventId, Inbox, Json, Message, Notice, idempotent};
use handstamp_tests::Running;
use sqlx::Postgres;

use crate::fixture::{QueueFixture, record};

const ACCOUNTS: usize = 20;
const EVENTS: usize = 1_500;

#[idempotent(consumer = "events", key = header("event_id"), order = key)]
async fn transfer(
    event: EventId,
    Json(accounts): Json<[i32; 2]>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    for account in accounts {
        let credit = sqlx::query("UPDATE accounts SET balance = balance + 1 WHERE id = $1");
        credit.bind(account).execute(&mut **inbox).await?;
    }
    record(&event.0, inbox).await
}

#[tokio::test]
async fn keys_that_share_rows_apply_once_and_in_order() {
    let fixture = QueueFixture::new().await;
    fixture.execute("CREATE TABLE accounts AS SELECT generate_series(0, 19) AS id, 0 AS balance").await;
    // A single message is retried if its wait ends near the deadlock check, which a busy machine can cause.
    let later = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET deadlock_timeout = 60000', current_database()); END $$";
    fixture.execute(later).await;
    let mut published = Vec::new();
    for number in 0..EVENTS {
        let (key, one, other) = (format!("{:02}", number % 30), number * 7 % ACCOUNTS, number / 3 % ACCOUNTS);
        let (id, accounts) =
            (format!("{key}-{number:04}"), format!("{:?}", [one.min(other), one.max(other)]));
        fixture.queue.publish(&Message::builder().header("event_id", &id).key(key).payload(accounts).build());
        published.push(id);
    }
    let mut worker = Running::start(fixture.worker().consume_from::<transfer>(fixture.queue.source()));
    let mut effects = fixture.effects(EVENTS).await;
    let failure = worker.heard().iter().find(|notice| matches!(notice, Notice::Failed { .. }));
    assert!(failure.is_none(), "{failure:?}");
    worker.stop().await.unwrap();

    // The sort is stable, so each key's events stay in the order in which they were applied.
    effects.sort_by(|one, other| one[..2].cmp(&other[..2]));
    published.sort();
    assert_eq!(effects, published);
    let total = sqlx::query_scalar::<_, i64>("SELECT sum(balance) FROM accounts");
    assert_eq!(total.fetch_one(fixture.pool()).await.unwrap(), 3_000);
}
