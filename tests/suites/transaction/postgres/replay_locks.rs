//! A replay request must lock dead letters in the same order as a worker, or the two deadlock.

use anyhow::ensure;
use handstamp::{Message, Position, idempotent};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_tests::eventually;

use super::{Connection, new_database};
use crate::database::WAIT_TIMEOUT;
use crate::messages::{Assigned, TOPIC};

#[idempotent(consumer = "ordered", key = header("event_id"), order = key)]
async fn ordered(conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_request_that_waits_for_a_running_replay_leaves_the_next_dead_letter_unlocked() {
    let (database, consumer) = (new_database().await, Consumer::of::<ordered>(&()));
    let pool = &database.pool;
    let assigned = Assigned::new(pool, &consumer).await;
    for offset in 0..100 {
        let message = Message::builder().header("event_id", offset.to_string()).key(if offset < 20 {
            "k"
        } else {
            "other"
        });
        let park = Task::Park { reason: Reason::Failed, error: String::new(), attempts: 1 };
        assigned
            .run_task(&consumer, &message.position(Position::new(TOPIC, 0, offset)).build(), park)
            .await
            .unwrap();
    }
    // An update moves the oldest row behind the others, where a sequential scan reaches it last.
    let reorder =
        "UPDATE handstamp.dead_letters SET attempts = 2 WHERE \"offset\" = 0; ANALYZE handstamp.dead_letters";
    sqlx::raw_sql(reorder).execute(pool).await.unwrap();
    let lock = |offset: i64| {
        sqlx::query("SELECT FROM handstamp.dead_letters WHERE \"offset\" = $1 FOR UPDATE NOWAIT").bind(offset)
    };
    let mut worker = pool.begin().await.unwrap();
    lock(0).execute(&mut *worker).await.unwrap();

    let next = async {
        eventually(WAIT_TIMEOUT, async || {
            let waits = "SELECT EXISTS (SELECT FROM pg_stat_activity
                         WHERE datname = current_database() AND wait_event_type = 'Lock')";
            ensure!(sqlx::query_scalar::<_, bool>(waits).fetch_one(pool).await?);
            Ok(())
        })
        .await;
        lock(1).execute(&mut *worker).await.expect("the request must not hold the next row");
        worker.commit().await.unwrap();
    };
    let first = sqlx::query_scalar("SELECT id FROM handstamp.dead_letters WHERE \"offset\" < 20");
    let selection = Selection { letters: first.fetch_all(pool).await.unwrap(), ..Selection::default() };
    let (plan, ()) = tokio::join!(replays::request(pool, &selection), next);
    assert_eq!(plan.unwrap().letters.len(), 20);
}
