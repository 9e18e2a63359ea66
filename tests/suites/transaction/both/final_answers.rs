//! What counts as a copy of a rejected or dropped event.

use std::future::pending;

use handstamp::Disposition::{AlreadyParked, Applied, Parked};
use handstamp::{BoxError, EventId, Json, Message, Position, apply, idempotent, reject};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::{self, Selection, erasure, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;

use super::{Connection, Store, effects, execute, keys, new_database, number};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, run_alone};

#[derive(serde::Deserialize)]
struct Withdrawal {
    amount: i64,
}

macro_rules! handlers {
    ($($name:ident($($options:tt)*);)*) => {$(
        /// Rejects a withdrawal above the number of earlier effects.
        #[idempotent(consumer = "withdrawals", key = header("event_id"), $($options)*)]
        async fn $name(Json(it): Json<Withdrawal>, id: EventId, conn: &mut Connection) -> Result<(), BoxError> {
            let balance: i64 = sqlx::query_scalar("SELECT count(*) FROM effect").fetch_one(&mut *conn).await?;
            if it.amount > balance {
                return Err(reject("insufficient funds").into());
            }
            Ok(super::handlers::record(&id.0, conn).await?)
        }
    )*};
}

handlers! {
    withdraw(volatile = ["/sent_at"]);
    uncompared(on_collision = off);
    stopping(on_failure = stop);
    upsert(mode = upsert("a test"));
}

const WITHDRAWAL: &str = r#"{"amount":1,"sent_at":1}"#;
const COPY: &str = r#"{ "sent_at": 2, "amount": 1 }"#;
const FREE: &str = r#"{"amount":0}"#;

fn event(id: &str, payload: &str, offset: i64) -> Message {
    let message = Message::builder().header("event_id", id).payload(payload);
    message.position(Position::new(TOPIC, 0, offset)).build()
}

async fn open_reasons(database: &Database<Store>) -> Vec<String> {
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    letters.into_iter().rev().map(|letter| letter.reason).collect()
}

async fn drop_all(database: &Database<Store>) -> Vec<i64> {
    replays::drop_letters(&database.pool, &Selection::default()).await.unwrap().ids
}

#[tokio::test]
async fn a_copy_is_skipped_and_a_correction_applies() {
    let (database, consumer) = (new_database().await, Consumer::of::<withdraw>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    assert_eq!(assigned.run(&consumer, &event("w", WITHDRAWAL, 0)).await.unwrap(), Parked);
    // As 0.2 stored it.
    execute(&database, "UPDATE {dead_letters} SET payload_digest = NULL").await;
    assert_eq!(assigned.run(&consumer, &event("d", FREE, 1)).await.unwrap(), Applied);
    assert_eq!(assigned.run(&consumer, &event("w", COPY, 2)).await.unwrap(), AlreadyParked);
    let batch = [event("e", FREE, 3), event("w", WITHDRAWAL, 4), event("w", COPY, 5)];
    let dispositions = assigned.run_batch(&consumer, batch, 6).await.unwrap();
    assert_eq!(dispositions, [Applied, AlreadyParked, AlreadyParked]);
    assert_eq!(apply::<withdraw>(&database.pool, &event("w", COPY, 6)).await.unwrap(), AlreadyParked);
    assert_eq!((keys(&database).await, assigned.progress().await.next), (2, 6));

    let batch = [event("w", COPY, 6), event("w", FREE, 7)];
    assert_eq!(assigned.run_batch(&consumer, batch, 8).await.unwrap(), [AlreadyParked, Applied]);
    assert_eq!(effects(&database).await, ["d", "e", "w"]);
    assert_eq!(
        assigned.run(&consumer, &event("w", FREE, 8)).await.unwrap(),
        handstamp::Disposition::Duplicate
    );
}

#[tokio::test]
async fn an_erased_drop_still_tells_a_copy_from_a_correction() {
    let (database, consumer) = (new_database().await, Consumer::of::<withdraw>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    for (offset, id) in (0..).zip(["copied", "corrected", "old"]) {
        assert_eq!(assigned.run(&consumer, &event(id, WITHDRAWAL, offset)).await.unwrap(), Parked);
    }
    erasure::erase(&database.pool, None, &drop_all(&database).await).await.unwrap();
    execute(&database, r#"UPDATE {dead_letters} SET payload_digest = NULL WHERE "offset" = 2"#).await;
    let batch = [event("corrected", FREE, 3), event("copied", WITHDRAWAL, 4), event("old", FREE, 5)];
    assert_eq!(assigned.run_batch(&consumer, batch, 6).await.unwrap(), [Applied, Parked, Parked]);
    assert_eq!(open_reasons(&database).await, ["resent"; 2]);
}

#[tokio::test]
async fn another_payload_is_parked_if_the_handler_compares_none() {
    let database = new_database().await;
    for (payload, expected) in [(WITHDRAWAL, Parked), (WITHDRAWAL, AlreadyParked), (FREE, Parked)] {
        assert_eq!(apply::<uncompared>(&database.pool, &event("w", payload, 0)).await.unwrap(), expected);
    }
    assert_eq!(open_reasons(&database).await, ["rejected", "resent"]);
}

#[tokio::test]
async fn an_upsert_runs_a_copy_again() {
    let database = new_database().await;
    for (id, payload, expected) in
        [("w", WITHDRAWAL, Parked), ("d", FREE, Applied), ("w", WITHDRAWAL, Applied)]
    {
        assert_eq!(apply::<upsert>(&database.pool, &event(id, payload, 0)).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn a_waiting_copy_closes_unapplied_and_the_rejection_stays_replayable() {
    let (database, consumer) = (new_database().await, Consumer::of::<withdraw>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let failed = Task::Park { reason: Reason::Stuck, error: String::new(), attempts: 1 };
    assigned.run_task(&consumer, &event("w", COPY, 0), failed).await.unwrap();
    assigned.run(&consumer, &event("w", WITHDRAWAL, 1)).await.unwrap();
    assigned.run(&consumer, &event("d", FREE, 2)).await.unwrap();
    assert_eq!(open_reasons(&database).await, ["stuck", "rejected"]);
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    for (letter, expected) in letters.iter().rev().zip([AlreadyParked, Applied]) {
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::replay(letter.id),
            task: Task::Apply,
            ..Batch::direct()
        };
        let replayed =
            run_alone(&consumer, &Connections::of(&database.pool), &letter.message(), &batch, pending())
                .await;
        assert_eq!(replayed.unwrap(), expected);
    }
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters} WHERE outcome = 'duplicate'").await, 1);
    assert_eq!(effects(&database).await, ["d", "w"]);
}

#[tokio::test]
async fn dropping_a_copy_leaves_its_original_and_other_payloads_open() {
    let (database, consumer) = (new_database().await, Consumer::of::<withdraw>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    for (offset, payload) in (0..).zip([WITHDRAWAL, WITHDRAWAL, FREE, WITHDRAWAL]) {
        let failed = Task::Park { reason: Reason::Stuck, error: String::new(), attempts: 1 };
        assigned.run_task(&consumer, &event("w", payload, offset), failed).await.unwrap();
    }
    let ids = replays::selected(&database.pool, &Selection::default()).await.unwrap();
    let second = Selection { letters: vec![ids[1]], ..Selection::default() };
    assert_eq!(replays::drop_letters(&database.pool, &second).await.unwrap().ids, [ids[1], ids[3]]);
}

#[tokio::test]
async fn a_resend_keeps_the_dropped_row_and_stops_no_worker() {
    let (database, message) = (new_database().await, event("w", WITHDRAWAL, 0));
    assert_eq!(apply::<withdraw>(&database.pool, &message).await.unwrap(), Parked);
    drop_all(&database).await;
    execute(&database, "UPDATE {consumers} SET former_handler = replace(handler, 'withdraw', 'stopping')")
        .await;
    assert_eq!(apply::<stopping>(&database.pool, &message).await.unwrap(), Parked);
    assert_eq!(open_reasons(&database).await, ["resent"]);
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters} WHERE outcome = 'dropped'").await, 1);
}
