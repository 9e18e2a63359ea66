//! A `CloudEvent` that is resent with or without JSON quotes around its source or id.

use handstamp::Disposition::{AlreadyParked, Applied, Duplicate, Parked};
use handstamp::{Inbox, Message, Position, apply, idempotent};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::failure::Reason;

use super::{Store, effects, keys, new_database};
use crate::messages::{Assigned, TOPIC};

#[idempotent(consumer = "orders", key = cloudevents)]
async fn order(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    let key = inbox.key().expect("a key").to_string();
    super::handlers::record(&key, inbox).await
}

const PLAIN: &str = "https://shop.example/a/source/that/makes/the/key/long/enough/to/be/hashed";

fn quote(text: &str) -> String {
    format!("\"{text}\"")
}

fn event(source: &str, id: &str, payload: &str, offset: i64) -> Message {
    let message = Message::builder().header("ce_specversion", "1.0").header("ce_type", "order");
    let message = message.header("ce_source", source).header("ce_id", id);
    message.payload(payload).position(Position::new(TOPIC, 0, offset)).build()
}

#[tokio::test]
async fn the_other_spelling_is_a_duplicate_and_the_first_keeps_its_key() {
    let (database, quoted) = (new_database().await, quote(PLAIN));
    let deliver = async |source: &str, id: &str, payload| {
        apply::<order>(&database.pool, &event(source, id, payload, 0)).await.unwrap()
    };
    for (id, first, second) in [("a", PLAIN, &*quoted), ("b", &*quoted, PLAIN)] {
        assert_eq!(deliver(first, id, "{}").await, Applied);
        assert_eq!(deliver(second, id, "{}").await, Duplicate);
        assert_eq!(deliver(second, &quote(id), "{}").await, Duplicate);
        assert_eq!(deliver(second, id, "[1]").await, Parked);
    }
    let applied = effects(&database).await;
    assert_eq!(
        (applied.len(), applied.iter().filter(|key| key.contains('"')).count()),
        (2, 1),
        "{applied:?}"
    );
    assert_eq!(keys(&database).await, 2);
}

#[tokio::test]
async fn both_spellings_in_one_batch_apply_once() {
    let (database, consumer, quoted) = (new_database().await, Consumer::of::<order>(&()), quote(PLAIN));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let batch = [(&*quoted, "a"), (PLAIN, "b"), (PLAIN, "a"), (&*quoted, "b")];
    let batch = (0..).zip(batch).map(|(offset, (source, id))| event(source, id, "{}", offset));
    assert_eq!(
        assigned.run_batch(&consumer, batch, 4).await.unwrap(),
        [Applied, Applied, Duplicate, Duplicate]
    );
    assert_eq!(keys(&database).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn racing_spellings_apply_once() {
    let database = new_database().await;
    for id in 0..20 {
        let [plain, quoted] = [PLAIN, &quote(PLAIN)].map(|source| event(source, &id.to_string(), "{}", 0));
        let (one, other) =
            tokio::join!(apply::<order>(&database.pool, &plain), apply::<order>(&database.pool, &quoted));
        let outcomes = [one.unwrap(), other.unwrap()];
        assert!(outcomes.contains(&Applied) && outcomes.contains(&Duplicate), "{outcomes:?}");
    }
}

#[tokio::test]
async fn a_final_answer_binds_every_spelling() {
    let (database, consumer, quoted) = (new_database().await, Consumer::of::<order>(&()), quote(PLAIN));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let reject = Task::Park { reason: Reason::Rejected, error: String::new(), attempts: 1 };
    assigned.run_task(&consumer, &event(&quoted, "a", "{}", 0), reject).await.unwrap();
    assert_eq!(assigned.run(&consumer, &event(PLAIN, "a", "{}", 1)).await.unwrap(), AlreadyParked);
    replays::drop_letters(&database.pool, &Selection::default()).await.unwrap();
    assert_eq!(assigned.run(&consumer, &event(PLAIN, "a", "{}", 2)).await.unwrap(), Parked);
    assert_eq!(assigned.run(&consumer, &event(PLAIN, "a", "[1]", 3)).await.unwrap(), Applied);
}

#[tokio::test]
async fn a_drop_keeps_a_waiting_correction_of_an_attribute() {
    let (database, consumer) = (new_database().await, Consumer::of::<order>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    for (offset, subject) in (0..).zip(["wrong", "right", "wrong"]) {
        let message =
            Message::builder().header("ce_source", PLAIN).header("ce_id", "a").header("ce_subject", subject);
        let message = message.payload("{}").position(Position::new(TOPIC, 0, offset)).build();
        let fail = Task::Park { reason: Reason::Stuck, error: String::new(), attempts: 1 };
        assigned.run_task(&consumer, &message, fail).await.unwrap();
    }
    let first = Selection { letters: vec![1], ..Selection::default() };
    assert_eq!(replays::drop_letters(&database.pool, &first).await.unwrap().ids, [1, 3]);
}
