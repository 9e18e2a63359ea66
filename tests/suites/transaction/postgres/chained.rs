//! A commit that also claims the next record of its partition, or the next message of its queue.

use std::future::pending;
use std::sync::Arc;

use handstamp::Disposition::{self, AlreadyParked, Applied, Duplicate, Parked};
use handstamp::{EventId, Failure, FailureKind, Message, Position, idempotent};
use handstamp_flow::{Offsets, OutOfOrderOffsets};
use handstamp_inbox::apply::{Batch, Consumer, NextMessage, Origin, Task};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::{Connections, Tracking};
use handstamp_tests::{Cut, Proxy};
use sqlx::{PgConnection, Postgres};

use super::both::handlers::record;
use super::both::until_count;
use super::out_of_order::offsets;
use super::{effects, execute, keys, new_database};
use crate::database::{Database, server};
use crate::messages::{Assigned, TOPIC, kind, message, message_at, run_alone};

/// An event's name says what else it does.
#[idempotent(consumer = "chained", key = header("event_id"))]
async fn act(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    let script = match event.as_str() {
        "sets" => {
            "SET LOCAL application_name = 'left'; SET synchronous_commit = off; SET statement_timeout = 0;
             CREATE TABLE began AS SELECT now()"
        }
        "must not run" => "SELECT 1 / 0",
        "inherits" => {
            "SELECT 1 / (current_setting('application_name') <> 'left' AND current_setting('lock_timeout') = '5s'
                         AND current_setting('statement_timeout') = '31s' AND current_setting('synchronous_commit') = 'on'
                         AND current_setting('idle_in_transaction_session_timeout') = '35s'
                         AND current_setting('client_connection_check_interval') = '1s'
                         AND now() > (TABLE began))::int"
        }
        "is slow to commit" => {
            "CREATE TABLE slow (at timestamptz);
             CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.3); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER pause AFTER INSERT ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause();
             INSERT INTO slow VALUES (clock_timestamp())"
        }
        "follows it" => "SELECT 1 / (now() > (TABLE slow) + interval '0.3 s')::int",
        "takes a role" => "SET LOCAL ROLE pg_write_all_data",
        "has its own" => "SELECT 1 / (current_user = session_user)::int",
        "commits" => "COMMIT",
        "moves the keys" => "UPDATE handstamp.consumers SET key_definition = 'another'",
        "fails at commit" => {
            "CREATE TABLE once (id int UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO once VALUES (1), (1)"
        }
        _ => return record(&event, conn).await,
    };
    record(&event, conn).await?;
    sqlx::raw_sql(script).execute(conn).await.map(drop)
}

/// Rejects the event `d` as another worker would.
const REJECT: &str = r#"
    INSERT INTO handstamp.inbox (at, consumer, key) SELECT 0, id, '\x0264' FROM handstamp.consumers;
    INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, headers, event_key, payload)
    SELECT id, 'rejected', '', 1, '', '\x0264', '{"amount": 5}' FROM handstamp.consumers;
    DELETE FROM handstamp.inbox WHERE key = '\x0264'"#;

struct Lane {
    database: Database<Postgres>,
    proxy: Proxy,
    consumer: Consumer<Postgres>,
    assigned: Assigned<Postgres>,
    connections: Connections<Postgres>,
}

impl Lane {
    /// Applies offsets 0 and 1, after which the connection is cached with its settings.
    async fn new() -> Self {
        let (database, proxy) = (new_database().await, Proxy::to(&server()).await);
        let pool = database.pool_as(|options| proxy.route(options)).await;
        let consumer = Consumer::of::<act>(&());
        let assigned = Assigned::new(&pool, &consumer).await;
        let lane = Self { database, proxy, consumer, assigned, connections: Connections::keeping(&pool) };
        for (event, offset) in [("a", 0), ("b", 1)] {
            assert_eq!(lane.run(&message_at(event, offset), None).await.unwrap(), Applied);
        }
        lane
    }

    async fn run(&self, message: &Message, next: Option<Message>) -> Result<Disposition, Failure> {
        let origin = Origin::Log(vec![self.assigned.tracking(message.position().unwrap().offset + 1)]);
        self.run_from(origin, message, next).await
    }

    async fn run_from(
        &self,
        origin: Origin,
        message: &Message,
        next: Option<Message>,
    ) -> Result<Disposition, Failure> {
        let next = next.map(|message| Arc::new(NextMessage { message, origin: origin.clone() }));
        let batch = Batch { origin, next: next.as_ref().map_or_default(Arc::downgrade), ..Batch::direct() };
        run_alone(&self.consumer, &self.connections, message, &batch, pending()).await
    }

    /// Runs an event at offset 2, whose commit claims `next` at offset 3.
    async fn announce(&self, event: &str, next: &str) -> Result<Disposition, Failure> {
        self.run(&message_at(event, 2), Some(message_at(next, 3))).await
    }
}

#[tokio::test]
async fn a_backlog_costs_one_round_trip_a_message_besides_its_handlers() {
    let (lane, mut costs) = (Lane::new().await, Vec::new());
    let at = |offset| message_at(&format!("evt-{offset}"), offset);
    for offset in 2..100 {
        let before = lane.proxy.round_trips();
        assert_eq!(lane.run(&at(offset), Some(at(offset + 1))).await.unwrap(), Applied);
        costs.push(lane.proxy.round_trips() - before);
    }
    assert_eq!(costs.iter().min(), Some(&2), "{costs:?}");
    assert_eq!((keys(&lane.database).await, lane.assigned.progress().await.next), (100, 100));
}

#[tokio::test]
async fn so_does_the_backlog_of_a_queue() {
    let (lane, mut costs) = (Lane::new().await, Vec::new());
    let at = |number| message(&format!("evt-{number}"));
    for number in 2..100 {
        let before = lane.proxy.round_trips();
        let ended = lane.run_from(Origin::Queue("deposits".into()), &at(number), Some(at(number + 1))).await;
        assert_eq!(ended.unwrap(), Applied);
        costs.push(lane.proxy.round_trips() - before);
    }
    assert_eq!((costs.iter().min(), keys(&lane.database).await), (Some(&2), 100), "{costs:?}");
}

#[tokio::test]
async fn the_next_claim_finds_a_held_key_and_a_final_answer() {
    let keyed = |event: &str, key: &str, offset| {
        Message::builder()
            .header("event_id", event)
            .key(key)
            .payload("{}")
            .position(Position::new(TOPIC, 0, offset))
            .build()
    };
    for (parked, reason, expected) in
        [("d", Reason::Failed, Parked), ("must not run", Reason::Rejected, AlreadyParked)]
    {
        let lane = Lane::new().await;
        let park = Task::Park { reason, error: "no".into(), attempts: 1 };
        lane.assigned.run_task(&lane.consumer, &keyed(parked, "held", 2), park).await.unwrap();
        let next = keyed("must not run", "held", 4);
        assert_eq!(lane.run(&keyed("c", "free", 3), Some(next.clone())).await.unwrap(), Applied);
        assert_eq!(lane.run(&next, None).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn the_next_claim_finds_an_offset_that_was_parked_out_of_order() {
    let lane = Lane::new().await;
    let next = message_at("must not run", 5);
    let ahead = OutOfOrderOffsets { relied: Offsets::default(), added: offsets(5, 6) };
    let origin = Origin::Log(vec![Tracking { ahead, ..lane.assigned.tracking(2) }]);
    let task = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 1 };
    let batch = Batch { origin, task, ..Batch::direct() };
    run_alone(&lane.consumer, &lane.connections, &next, &batch, pending()).await.unwrap();
    // Only the progress row is left to tell.
    execute(&lane.database, "DELETE FROM {blocked}").await;
    assert_eq!(lane.run(&message_at("c", 2), Some(next.clone())).await.unwrap(), Applied);
    assert_eq!(lane.run(&next, None).await.unwrap(), AlreadyParked);
}

#[tokio::test]
async fn the_next_handler_has_its_own_time_and_settings() {
    for (event, next) in
        [("sets", "inherits"), ("is slow to commit", "follows it"), ("takes a role", "has its own")]
    {
        let lane = Lane::new().await;
        assert_eq!(lane.announce(event, next).await.unwrap(), Applied);
        assert_eq!(lane.run(&message_at(next, 3), None).await.unwrap(), Applied);
    }
}

#[tokio::test]
async fn the_next_record_can_be_a_duplicate_or_a_collision() {
    let other = Message::builder()
        .header("event_id", "c")
        .payload(b"{}")
        .position(Position::new(TOPIC, 0, 3))
        .build();
    for (next, expected) in [(message_at("c", 3), Duplicate), (other, Parked)] {
        let lane = Lane::new().await;
        assert_eq!(lane.run(&message_at("c", 2), Some(next.clone())).await.unwrap(), Applied);
        assert_eq!(lane.run(&next, None).await.unwrap(), expected);
        assert_eq!(effects(&lane.database).await, ["a", "b", "c"]);
    }
}

#[tokio::test]
async fn a_claim_for_another_record_is_rolled_back() {
    let lane = Lane::new().await;
    assert_eq!(lane.announce("c", "truncated").await.unwrap(), Applied);
    assert_eq!(lane.run(&message_at("d", 3), None).await.unwrap(), Applied);
    assert_eq!(lane.run(&message_at("truncated", 4), None).await.unwrap(), Applied);
    assert_eq!(effects(&lane.database).await, ["a", "b", "c", "d", "truncated"]);
}

#[tokio::test]
async fn a_chains_first_claim_that_waits_for_a_rejection_finds_it() {
    let lane = Lane::new().await;
    let mut peer = lane.database.pool.begin().await.unwrap();
    sqlx::raw_sql(REJECT).execute(&mut *peer).await.unwrap();
    let commit = async {
        let waiting = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'";
        until_count(&lane.database, waiting, 1).await;
        peer.commit().await.unwrap();
    };
    let (queue, copy) = (Origin::Queue("deposits".into()), message("d"));
    assert_eq!(tokio::join!(Box::pin(lane.run_from(queue, &copy, None)), commit).0.unwrap(), AlreadyParked);
    assert_eq!(keys(&lane.database).await, 2);
}

#[tokio::test]
async fn a_claim_that_waits_for_a_rejection_finds_it() {
    let lane = Lane::new().await;
    let mut peer = lane.database.pool.begin().await.unwrap();
    sqlx::raw_sql(REJECT).execute(&mut *peer).await.unwrap();
    // A committed key means that the next claim has begun.
    let commit = async {
        while keys(&lane.database).await < 3 {}
        peer.commit().await.unwrap();
    };
    let queue = || Origin::Queue("deposits".into());
    let first = message("c");
    assert_eq!(
        tokio::join!(Box::pin(lane.run_from(queue(), &first, Some(message("d")))), commit).0.unwrap(),
        Applied
    );
    assert_eq!(lane.run_from(queue(), &message("d"), None).await.unwrap(), AlreadyParked);
}

#[tokio::test]
async fn a_commit_does_not_claim_a_message_that_has_started_elsewhere() {
    let lane = Lane::new().await;
    let origin = Origin::Queue("deposits".into());
    let next = Arc::downgrade(&Arc::new(NextMessage { message: message("d"), origin: origin.clone() }));
    lane.proxy.cut(Cut::Before(b"AND CHAIN"));
    let batch = Batch { origin, next, ..Batch::direct() };
    assert_eq!(
        run_alone(&lane.consumer, &lane.connections, &message("c"), &batch, pending()).await.unwrap(),
        Applied
    );
}

#[tokio::test]
async fn an_unused_claim_releases_its_key() {
    let lane = Lane::new().await;
    assert_eq!(lane.announce("c", "d").await.unwrap(), Applied);
    // Another worker has got the partition.
    assert_eq!(lane.assigned.run(&lane.consumer, &message_at("d", 3)).await.unwrap(), Applied);
    assert_eq!(effects(&lane.database).await, ["a", "b", "c", "d"]);
}

#[tokio::test]
async fn a_commit_neither_waits_for_the_next_key_nor_fails_with_it() {
    let lane = Lane::new().await;
    let mut peer = lane.database.pool.begin().await.unwrap();
    let claim = sqlx::query("INSERT INTO handstamp.inbox (at, consumer, key) VALUES (0, $1, '\\x0264')");
    claim.bind(lane.assigned.id.0).execute(&mut *peer).await.unwrap();
    assert_eq!(lane.announce("c", "d").await.unwrap(), Applied);
    peer.rollback().await.unwrap();
    assert_eq!(lane.run(&message_at("d", 3), None).await.unwrap(), Applied);
    assert_eq!(effects(&lane.database).await, ["a", "b", "c", "d"]);
}

#[tokio::test]
async fn a_failed_commit_claims_nothing() {
    for (event, expected) in
        [("fails at commit", FailureKind::Handler), ("commits", FailureKind::TransactionEnded)]
    {
        let lane = Lane::new().await;
        assert_eq!(kind(lane.announce(event, "d").await), expected);
        assert_eq!(lane.assigned.progress().await.next, 2);
        assert_eq!(lane.run(&message_at("d", 2), None).await.unwrap(), Applied);
    }
}

#[tokio::test]
async fn a_chain_ends_when_its_key_definition_changes() {
    let lane = Lane::new().await;
    assert_eq!(lane.announce("moves the keys", "d").await.unwrap(), Applied);
    assert_eq!(kind(lane.run(&message_at("d", 3), None).await), FailureKind::Configuration);
    assert_eq!(effects(&lane.database).await, ["a", "b", "moves the keys"]);
}

#[tokio::test]
async fn a_reset_after_the_next_claim_undoes_that_record() {
    let lane = Lane::new().await;
    assert_eq!(lane.announce("c", "d").await.unwrap(), Applied);
    execute(&lane.database, "UPDATE {progress} SET incarnation = incarnation + 1").await;
    assert_eq!(kind(lane.run(&message_at("d", 3), None).await), FailureKind::Superseded);
    assert_eq!(effects(&lane.database).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn a_lost_answer_leaves_the_record_applied_and_the_next_one_free() {
    let lane = Lane::new().await;
    lane.proxy.cut(Cut::AFTER_COMMIT);
    assert_eq!(kind(lane.announce("c", "d").await), FailureKind::CommitUnknown);
    assert_eq!(lane.run(&message_at("c", 2), None).await.unwrap(), Duplicate);
    assert_eq!(lane.run(&message_at("d", 3), None).await.unwrap(), Applied);
    assert_eq!(effects(&lane.database).await, ["a", "b", "c", "d"]);
}
