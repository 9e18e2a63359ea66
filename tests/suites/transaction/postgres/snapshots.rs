//! The inbox's own rows under an isolation level that reads from one snapshot.

use std::future::pending;
use std::time::Duration;

use handstamp::{Disposition, EventId, Message, Position, State, idempotent};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;
use tokio::time::{sleep, timeout};

use super::both::handlers::{Gate, record};
use super::{Connection, new_database};
use crate::database::WAIT_TIMEOUT;
use crate::messages::{Assigned, TOPIC, run_alone};

#[idempotent(consumer = "gated", key = header("event_id"), order = key, isolation = repeatable_read)]
async fn gated(EventId(event): EventId, State(gate): State<Gate>, conn: &mut Connection) -> sqlx::Result<()> {
    if event == "0" {
        gate.entered.add_permits(1);
        drop(gate.go.acquire().await);
    }
    record(&event, conn).await
}

#[tokio::test]
async fn a_replay_survives_its_lease_renewal_and_strands_no_later_message() {
    let (database, gate) = (new_database().await, Gate::new());
    let (pool, consumer) = (&database.pool, Consumer::of::<gated>(&gate));
    let assigned = Assigned::new(pool, &consumer).await;
    let [first, second] = [0, 1].map(|offset| {
        Message::builder()
            .header("event_id", offset.to_string())
            .key("k")
            .position(Position::new(TOPIC, 0, offset))
            .build()
    });
    let park = Task::Park { reason: Reason::Failed, error: String::new(), attempts: 1 };
    assigned.run_task(&consumer, &first, park).await.unwrap();
    replays::request(pool, &Selection::default()).await.unwrap();
    let leased = handstamp_tests::lease_next(pool, assigned.id, WAIT_TIMEOUT).await.unwrap();
    let (batch, connections) =
        (Batch { origin: Origin::replay(leased.id), ..Batch::direct() }, Connections::of(pool));

    let meanwhile = async {
        gate.wait_until_entered().await;
        handstamp_inbox::waiting::transitions::renew(pool, &[leased.id], WAIT_TIMEOUT).await.unwrap();
        let open = async {
            let waits = "SELECT EXISTS (SELECT FROM pg_stat_activity
                         WHERE datname = current_database() AND wait_event_type = 'Lock')";
            while !sqlx::query_scalar::<_, bool>(waits).fetch_one(pool).await.unwrap() {
                sleep(Duration::from_millis(10)).await;
            }
            gate.open();
        };
        tokio::join!(assigned.run(&consumer, &second), open).0
    };
    let both =
        async { tokio::join!(run_alone(&consumer, &connections, &first, &batch, pending()), meanwhile) };
    let (replayed, later) = timeout(WAIT_TIMEOUT, both).await.unwrap();
    assert_eq!(gate.entered.available_permits(), 0, "the handler was rerun");
    assert_eq!([replayed.unwrap(), later.unwrap()], [Disposition::Applied; 2]);
    assert!(dead_letters::list(pool, None, false, 10).await.unwrap().is_empty());
}
