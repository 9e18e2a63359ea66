use handstamp::Disposition::{Applied, Parked};
use handstamp::{FailureKind, Message, Position};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;

use super::both::handlers::ByKey;
use super::faults::{blocked, holding};
use super::{effects, execute, new_database};
use crate::messages::{Assigned, TOPIC, kind};

fn event(event: &str, offset: i64) -> Message {
    let message = Message::builder().header("event_id", event).key("a").payload("{}");
    message.position(Position::new(TOPIC, 0, offset)).build()
}

/// The claim sees that the order waits; before the dead letter is written, the order continues.
#[tokio::test(flavor = "multi_thread")]
async fn a_concurrently_closed_dead_letter_does_not_block() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    let task = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assigned.run_task(&by_key, &event("a1", 0), task).await.unwrap();
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;

    let held =
        "SELECT FROM handstamp.blocked FOR UPDATE; UPDATE handstamp.dead_letters SET closed_at = now()";
    let mut closing = holding(&database, held).await;
    let release = async {
        blocked(&database).await;
        sqlx::raw_sql("DELETE FROM handstamp.blocked; COMMIT").execute(&mut closing).await.unwrap();
    };
    let second = event("a2", 1);
    let (ran, ()) = tokio::join!(assigned.run(&by_key, &second), release);
    assert_eq!(kind(ran), FailureKind::Cancelled);
    assert_eq!(dead_letters::list(&database.pool, None, true, 9).await.unwrap().len(), 1);
    assert_eq!(assigned.run(&by_key, &second).await.unwrap(), Applied);
    assert_eq!(effects(&database).await, ["account", "a2"]);
}

/// The dead letter is closed while another is about to be parked behind it: the order continues waiting.
#[tokio::test(flavor = "multi_thread")]
async fn a_concurrently_parked_message_blocks_its_key() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    let task = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assigned.run_task(&by_key, &event("a1", 0), task).await.unwrap();

    let parking = "
        SELECT FROM handstamp.blocked FOR UPDATE;
        INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, headers, order_key)
        SELECT consumer, 'blocked', 'waits', 0, headers, order_key FROM handstamp.dead_letters";
    let mut parking = holding(&database, parking).await;
    let commit = async {
        blocked(&database).await;
        sqlx::raw_sql("COMMIT").execute(&mut parking).await.unwrap();
    };
    let first = Selection { letters: vec![1], ..Selection::default() };
    let (dropped, ()) = tokio::join!(replays::drop_letters(&database.pool, &first), commit);
    assert_eq!(dropped.unwrap().ids, [1]);
    assert_eq!(assigned.run(&by_key, &event("a3", 1)).await.unwrap(), Parked);
}
