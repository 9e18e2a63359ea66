use handstamp::{Disposition, Failure, FailureKind, Message, Position, apply};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_inbox::failure::Reason;
use handstamp_tests::{Cut, Proxy};
use sqlx::{Connection as _, PgConnection};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::both::handlers::{Credits, Gate, Waits};
use super::both::number;
use super::{Store, effects, execute, keys, new_database};
use crate::database::{Database, WAIT_TIMEOUT, server};
use crate::messages::{Assigned, TOPIC, kind, message, message_at};

/// Waits until a transaction of the inbox waits for a lock, and returns its backend's process id.
pub(super) async fn blocked(database: &Database<Store>) -> i32 {
    blocked_except(database, 0).await
}

/// The same of another backend than this one.
pub(super) async fn blocked_except(database: &Database<Store>, backend: i32) -> i32 {
    let look = async {
        loop {
            let waiting = sqlx::query_scalar(
                "SELECT pid FROM pg_stat_activity
                 WHERE datname = current_database() AND wait_event_type = 'Lock' AND pid <> $1",
            );
            if let Some(pid) = waiting.bind(backend).fetch_optional(&database.pool).await.unwrap() {
                return pid;
            }
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_TIMEOUT, look).await.expect("a backend waits for a lock")
}

/// Another session's transaction, which holds its statement's locks.
pub(super) async fn holding(database: &Database<Store>, lock: &'static str) -> PgConnection {
    let mut connection = PgConnection::connect_with(&server().database(database.name())).await.unwrap();
    sqlx::raw_sql("BEGIN").execute(&mut connection).await.unwrap();
    sqlx::raw_sql(lock).execute(&mut connection).await.unwrap();
    connection
}

pub(super) async fn terminate(database: &Database<Store>, backend: i32) {
    sqlx::query("SELECT pg_terminate_backend($1)").bind(backend).execute(&database.pool).await.unwrap();
}

fn spawn(database: &Database<Store>, event: &'static str) -> JoinHandle<Result<Disposition, Failure>> {
    let pool = database.pool.clone();
    tokio::spawn(async move { apply::<Credits>(&pool, &message(event)).await })
}

#[tokio::test]
async fn the_second_worker_waits_and_skips() {
    let database = new_database().await;
    let gate = Gate::new();
    let waits = Consumer::of::<Waits>(&gate);
    let assigned = Assigned::new(&database.pool, &waits).await;
    let message = message_at("evt-1", 0);
    let (first, second, ()) =
        tokio::join!(assigned.run(&waits, &message), assigned.run(&waits, &message), async {
            gate.wait_until_entered().await;
            blocked(&database).await;
            gate.open();
        });
    let mut dispositions = [first.unwrap(), second.unwrap()];
    dispositions.sort_by_key(|disposition| *disposition == Disposition::Duplicate);
    assert_eq!(dispositions, [Disposition::Applied, Disposition::Duplicate]);
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_disconnect_in_the_claim_is_an_environment_failure() {
    let database = new_database().await;
    apply::<Credits>(&database.pool, &message("warm-up")).await.unwrap();
    let holder = holding(&database, "LOCK TABLE handstamp.inbox").await;
    let applying = spawn(&database, "evt-1");
    terminate(&database, blocked(&database).await).await;
    assert_eq!(kind(applying.await.unwrap()), FailureKind::Environment);
    holder.close().await.unwrap();
    assert_eq!(spawn(&database, "evt-1").await.unwrap().unwrap(), Disposition::Applied);
}

#[tokio::test]
async fn a_disconnect_in_the_handler_is_an_environment_failure() {
    let database = new_database().await;
    apply::<Credits>(&database.pool, &message("warm-up")).await.unwrap();
    let holder = holding(&database, "LOCK TABLE effect").await;
    let applying = spawn(&database, "evt-1");
    terminate(&database, blocked(&database).await).await;
    assert_eq!(kind(applying.await.unwrap()), FailureKind::Environment);
    holder.close().await.unwrap();
    assert_eq!(spawn(&database, "evt-1").await.unwrap().unwrap(), Disposition::Applied);
    assert_eq!(effects(&database).await, ["warm-up", "evt-1"]);
}

#[tokio::test]
async fn a_disconnect_in_the_guard_is_an_environment_failure() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let holder = holding(&database, "SELECT FROM handstamp.progress FOR UPDATE").await;
    let message = message_at("evt-1", 0);
    let (run, ()) = tokio::join!(assigned.run(&credits, &message), async {
        terminate(&database, blocked(&database).await).await;
    });
    assert_eq!(kind(run), FailureKind::Environment);
    holder.close().await.unwrap();
    assert_eq!(assigned.run(&credits, &message).await.unwrap(), Disposition::Applied);
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_failure_says_whether_it_occurred_in_the_handler() {
    for (lock, in_handler) in [("LOCK TABLE handstamp.inbox", false), ("LOCK TABLE effect", true)] {
        let database = new_database().await;
        let credits = Consumer::of::<Credits>(&());
        let assigned = Assigned::new(&database.pool, &credits).await;
        let _holder = holding(&database, lock).await;
        let (run, ()) = tokio::join!(assigned.run_batch(&credits, [message_at("evt-1", 0)], 1), async {
            terminate(&database, blocked(&database).await).await;
        });
        let failed = run.expect_err("its backend is gone");
        assert_eq!((failed.failure.kind(), failed.in_handler), (FailureKind::Environment, in_handler));
    }
}

#[tokio::test]
async fn a_lock_timeout_is_an_environment_failure() {
    let mut database = new_database().await;
    apply::<Credits>(&database.pool, &message("warm-up")).await.unwrap();
    let _holder = holding(&database, "LOCK TABLE handstamp.inbox").await;
    let impatient = database.pool_of_role(&[("lock_timeout", "50ms")]).await;
    let failed = apply::<Credits>(&impatient, &message("evt-1")).await;
    assert_eq!(kind(failed), FailureKind::Environment);
}

#[tokio::test]
async fn a_lost_commit_response_is_unknown_then_a_duplicate() {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    apply::<Credits>(&pool, &message("warm-up")).await.unwrap();
    proxy.cut(Cut::AFTER_COMMIT);
    assert_eq!(kind(apply::<Credits>(&pool, &message("evt-1")).await), FailureKind::CommitUnknown);
    assert_eq!(apply::<Credits>(&pool, &message("evt-1")).await.unwrap(), Disposition::Duplicate);
    assert_eq!(effects(&database).await, ["warm-up", "evt-1"]);
}

/// Parks an event that holds its message key and has no retry left, and returns its resend.
pub(super) async fn park_for_resend(
    database: &Database<Store>,
    assigned: &Assigned<Store>,
    consumer: &Consumer<Store>,
) -> Message {
    let [first, resend] = [0, 1].map(|offset| {
        let message = Message::builder().header("event_id", "evt-1").key("a").payload("{}");
        message.position(Position::new(TOPIC, 0, offset)).build()
    });
    let task = Task::Park { reason: Reason::Decode, error: "unknown type".into(), attempts: 1 };
    assert_eq!(assigned.run_task(consumer, &first, task).await.unwrap(), Disposition::Parked);
    execute(database, "UPDATE {dead_letters} SET replays = 1").await;
    resend
}

#[tokio::test]
async fn a_resend_releases_its_key_although_the_commit_response_is_lost() {
    let (database, credits) = (new_database().await, Consumer::of::<Credits>(&()));
    let proxy = Proxy::to(&server()).await;
    let assigned = Assigned::new(&database.pool_as(|options| proxy.route(options)).await, &credits).await;
    let resend = park_for_resend(&database, &assigned, &credits).await;
    proxy.cut(Cut::AFTER_COMMIT);
    assigned.run(&credits, &resend).await.unwrap_err();
    assert_eq!(effects(&database).await, ["evt-1"]);
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters} WHERE replay_at IS NOT NULL").await, 1);
}

#[tokio::test]
async fn a_lost_commit_request_is_unknown_then_applied() {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    apply::<Credits>(&pool, &message("warm-up")).await.unwrap();
    proxy.cut(Cut::BEFORE_COMMIT);
    assert_eq!(kind(apply::<Credits>(&pool, &message("evt-1")).await), FailureKind::CommitUnknown);
    assert_eq!(apply::<Credits>(&pool, &message("evt-1")).await.unwrap(), Disposition::Applied);
    assert_eq!(effects(&database).await, ["warm-up", "evt-1"]);
}

#[tokio::test]
async fn a_reset_while_the_handler_runs_undoes_it() {
    let database = new_database().await;
    let gate = Gate::new();
    let waits = Consumer::of::<Waits>(&gate);
    let assigned = Assigned::new(&database.pool, &waits).await;
    let message = message_at("evt-1", 0);
    let (run, ()) = tokio::join!(assigned.run(&waits, &message), async {
        gate.wait_until_entered().await;
        progress::reset(&database.pool, "Waits", &assigned.partition, 0).await.unwrap();
        gate.open();
    });
    assert_eq!(kind(run), FailureKind::Superseded);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn a_restore_while_the_handler_runs_undoes_it() {
    let database = new_database().await;
    let gate = Gate::new();
    let waits = Consumer::of::<Waits>(&gate);
    let mut assigned = Assigned::new(&database.pool, &waits).await;
    assigned.acknowledged = 5;
    execute(&database, "UPDATE {progress} SET next = 5").await;
    let message = message_at("evt-1", 5);
    let (run, ()) = tokio::join!(assigned.run(&waits, &message), async {
        gate.wait_until_entered().await;
        execute(&database, "UPDATE {progress} SET next = 4").await;
        gate.open();
    });
    assert_eq!(kind(run), FailureKind::WentBack);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

/// A member that was evicted parks a message while its new owner claims it. If they read one key, the owner's claim waits
/// and finds the dead letter. Otherwise only its guard does.
#[tokio::test]
async fn a_message_is_not_applied_while_it_is_parked() {
    for (parked_as, expected) in RACES {
        let database = new_database().await;
        let credits = Consumer::of::<Credits>(&());
        let assigned = Assigned::new(&database.pool, &credits).await;
        let (message, copy) = (message_at("evt", 0), message_at(parked_as, 0));
        let park = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
        let holder = holding(&database, "SELECT FROM handstamp.progress FOR UPDATE").await;
        let owner = async {
            let zombie = blocked(&database).await;
            let run = assigned.run(&credits, &message);
            let release = async {
                blocked_except(&database, zombie).await;
                holder.close().await.unwrap();
            };
            tokio::join!(run, release).0
        };
        let (parked, applied) = tokio::join!(assigned.run_task(&credits, &copy, park), owner);
        assert_eq!(parked.unwrap(), Disposition::Parked);
        assert_eq!(applied.map_err(|failure| failure.kind()), expected);
        assert_eq!(assigned.run(&credits, &message).await.unwrap(), Disposition::AlreadyParked);
        assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
    }
}

/// The key under which an evicted member parks the event `evt`, and the result of its new owner.
pub(super) const RACES: [(&str, Result<Disposition, FailureKind>); 2] =
    [("evt", Ok(Disposition::AlreadyParked)), ("another", Err(FailureKind::Environment))];

#[tokio::test]
async fn parking_does_not_write_another_incarnation() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let mut assigned = Assigned::new(&database.pool, &credits).await;
    let older = TrackedPartition { incarnation: 0, ..(*assigned.partition).clone() };
    assigned.partition = older.into();
    let park = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    let parked = assigned.run_task(&credits, &message_at("evt-1", 0), park).await;
    assert_eq!(kind(parked), FailureKind::Superseded);
}
