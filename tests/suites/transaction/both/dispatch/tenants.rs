//! Tenants take turns, and keys order.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use handstamp::testing::{MemoryQueue, enqueued, json_message, parked, published, register};
use handstamp::{
    BoxError, Inbox, Job, Json, Limits, Message, Record, ResubmissionRefused, State, Timer, Worker,
    WorkerBuilder, apply, idempotent, reject,
};
use handstamp_tests::{Running, eventually, reached};
use serde::Deserialize;
use serde_json::json;
use sqlx::pool::PoolOptions;

use super::super::handlers::record;
use super::super::timers::OUTBOX;
use super::super::{Connection, Store, effects, execute, new_database, number, until_count};
use crate::database::{Database, WAIT_TIMEOUT};

/// The names of the jobs that were called, in order.
type Calls = Arc<Mutex<Vec<String>>>;

#[idempotent(consumer = "work", key = job_id, tenant = header("tenant"), park_limit = 20)]
async fn work(
    Json(name): Json<String>,
    State(calls): State<Calls>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    calls.lock().unwrap().push(name.clone());
    match name.split(' ').next() {
        Some("failing") => Err("the tenant's server is down".into()),
        Some("rejected") => Err(reject("no such account").into()),
        _ => Ok(record(&name, conn).await?),
    }
}

#[derive(Deserialize)]
struct Event {
    name: String,
}

#[idempotent(consumer = "events", key = header("event_id"), tenant = json("/shop"), mode = stored, workers = 1)]
async fn event(Json(event): Json<Event>, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event.name, conn).await
}

#[idempotent(consumer = "orders", key = header("event_id"), tenant = json("/shop"))]
async fn order(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(Job::new::<work>(&"inherits".to_owned())).await?;
    inbox.submit(Job::new::<work>(&"own".to_owned()).tenant("other")).await?;
    inbox.schedule(Timer::after(Duration::from_hours(1), Job::new::<work>(&"later".to_owned()))).await?;
    inbox.publish(Record::to("shipments")).await.map(drop)
}

#[idempotent(consumer = "plain", key = job_id)]
async fn plain(conn: &mut Connection) -> sqlx::Result<()> {
    record("plain", conn).await
}

fn job(name: &str, tenant: &str) -> Job {
    Job::new::<work>(&name.to_owned()).tenant(tenant)
}

async fn database() -> Database<Store> {
    let database = new_database().await;
    register::<work>(&database.pool).await.unwrap();
    database
}

async fn submit(database: &Database<Store>, jobs: impl IntoIterator<Item = Job>) {
    let mut transaction = database.pool.begin().await.unwrap();
    OUTBOX.submit_all(&mut transaction, jobs).await.unwrap();
    transaction.commit().await.unwrap();
}

fn worker(database: &Database<Store>, calls: &Calls) -> WorkerBuilder<Store, Calls> {
    let options = (*database.pool.connect_options()).clone();
    Worker::builder(PoolOptions::<Store>::new().max_connections(6).connect_lazy_with(options))
        .state(Arc::clone(calls))
}

fn start(database: &Database<Store>) -> (Running, Calls) {
    let calls = Calls::default();
    (Running::start(worker(database, &calls).consume_enqueued::<work>()), calls)
}

/// Waits for a name's effect, and returns how many precede it.
async fn place_of(database: &Database<Store>, name: &str) -> usize {
    eventually(WAIT_TIMEOUT, async || {
        effects(database)
            .await
            .iter()
            .position(|other| other == name)
            .ok_or_else(|| anyhow::anyhow!("no `{name}`"))
    })
    .await
}

#[tokio::test]
async fn a_tenant_with_many_keys_has_one_turn_and_each_key_keeps_its_order() {
    let database = database().await;
    // Key 0 spans two tenants, and ends with a job that has none.
    let large = (0..120).map(|n| {
        job(&format!("{} {n}", n % 40), if n == 40 { "other" } else { "large" }).key((n % 40).to_string())
    });
    let last = Job::new::<work>(&"0 120".to_owned()).key("0");
    submit(&database, large.chain([last, job("small", "small")])).await;
    let (worker, _) = start(&database);
    assert!(place_of(&database, "small").await < 10);
    until_count(&database, "effect", 122).await;
    worker.stop().await.unwrap();
    let applied = effects(&database).await;
    for key in 0..40 {
        let numbers =
            applied.iter().filter_map(|name| name.strip_prefix(&format!("{key} "))?.parse::<u32>().ok());
        assert!(numbers.is_sorted(), "key {key}: {applied:?}");
    }
}

#[tokio::test]
async fn a_failing_key_holds_none_of_its_tenants_other_keys() {
    let database = database().await;
    let behind = |key: u32| (0..10).map(move |n| job(&format!("behind {n}"), "shop").key(key.to_string()));
    // More keys than a scan lists, and more blocked rows than one walk reads.
    let held =
        (0..40).flat_map(|key| [job("first", "shop").key(key.to_string())].into_iter().chain(behind(key)));
    submit(
        &database,
        held.chain([job("failing", "shop").key("bad")])
            .chain((0..20).map(|n| job("good", "shop").key(format!("good {n}")))),
    )
    .await;
    execute(
        &database,
        "UPDATE {dead_letters} SET replay_at = NULL, reason = 'failed' WHERE id <= 440 AND id % 11 = 1",
    )
    .await;
    let (worker, _) = start(&database);
    until_count(&database, "effect", 20).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["good"; 20]);
}

#[tokio::test]
async fn one_tenants_dead_letters_slow_only_that_tenant() {
    let database = database().await;
    submit(&database, (0..200).map(|n| job(&format!("rejected {n}"), "large"))).await;
    let (worker, calls) = start(&database);
    eventually(WAIT_TIMEOUT, async || reached(parked(&database.pool).await?.len().min(20), 20)).await;
    for name in ["first", "second"] {
        submit(&database, [job(name, "small")]).await;
        place_of(&database, name).await;
    }
    worker.stop().await.unwrap();
    assert!(calls.lock().unwrap().len() < 30, "{calls:?}");
    assert_eq!(number(&database, "SELECT count(slowed_build) FROM {consumers}").await, 0);
}

#[tokio::test]
async fn a_deploy_that_rejects_every_tenants_jobs_still_slows_the_consumer() {
    let database = database().await;
    submit(&database, (0..200).map(|n| job("rejected", &n.to_string()))).await;
    let (worker, calls) = start(&database);
    until_count(&database, "{consumers} WHERE slowed_build IS NOT NULL", 1).await;
    worker.stop().await.unwrap();
    assert!(calls.lock().unwrap().len() < 30, "{calls:?}");
}

#[tokio::test]
async fn jobs_that_were_submitted_before_the_option_join_their_tenants() {
    let database = database().await;
    let (worker, calls) = start(&database);
    submit(&database, [job("first", "old")]).await;
    place_of(&database, "first").await;
    // A process without the option has started last.
    execute(&database, "UPDATE {consumers} SET has_tenants = false").await;
    let key = |n: u32| if n < 3 { n.to_string() } else { String::new() };
    submit(&database, (0..6).map(|n| job(&format!("rejected {n}"), "old").key(key(n)))).await;
    until_count(&database, "{dead_letters} WHERE reason = 'rejected' AND turn < -1 AND attempts = 1", 6)
        .await;
    worker.stop().await.unwrap();
    assert_eq!(calls.lock().unwrap().len(), 7);
    assert_eq!(number(&database, "SELECT count(*) FROM {consumers} WHERE has_tenants").await, 1);
}

#[tokio::test]
async fn another_tenants_message_with_the_same_event_key_is_no_duplicate() {
    #[idempotent(consumer = "receipts", key = json("/order"), tenant = header("tenant"))]
    async fn receipt(conn: &mut Connection) -> sqlx::Result<()> {
        record("receipt", conn).await
    }

    let database = new_database().await;
    register::<receipt>(&database.pool).await.unwrap();
    submit(
        &database,
        ["a", "a", "b"].map(|tenant| Job::untyped("receipts", &json!({ "order": 42 })).tenant(tenant)),
    )
    .await;
    let worker = Running::start(worker(&database, &Calls::default()).consume_enqueued::<receipt>());
    until_count(&database, "{dead_letters} WHERE reason = 'stored'", 0).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["receipt"]);
    assert_eq!(
        number(&database, "SELECT count(DISTINCT tenant) FROM {dead_letters} WHERE reason = 'collision'")
            .await,
        1
    );
}

#[tokio::test]
async fn two_tenants_equal_messages_never_merge() {
    #[idempotent(consumer = "live", key = header("event_id"), tenant = header("tenant"))]
    async fn live(conn: &mut Connection) -> sqlx::Result<()> {
        record("live", conn).await
    }

    #[idempotent(consumer = "stored", key = header("event_id"), tenant = header("tenant"), mode = stored, workers = 1, batch = 10)]
    async fn stored(conn: &mut Connection) -> sqlx::Result<()> {
        record("stored", conn).await
    }

    #[idempotent(consumer = "failing", key = header("event_id"), tenant = header("tenant"))]
    async fn failing(Json(name): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
        record(&name, conn).await
    }

    let (database, queues) = (new_database().await, ["live", "stored", "failing"].map(MemoryQueue::new));
    for (queue, tenant) in queues.iter().flat_map(|queue| ["a", "a", "b"].map(|tenant| (queue, tenant))) {
        let message = Message::builder().header("event_id", "42").header("tenant", tenant);
        queue.publish(&message.key("order-1").payload("{}").build());
    }
    let worker = Running::start(
        worker(&database, &Calls::default())
            .consume_from::<live>(queues[0].source())
            .consume_from::<stored>(queues[1].source())
            .consume_from::<failing>(queues[2].source()),
    );
    let of_tenants = "{dead_letters} WHERE closed_at IS NULL AND tenant IS NOT NULL";
    until_count(&database, &format!("{of_tenants} AND reason = 'collision'"), 2).await;
    until_count(&database, &format!("{of_tenants} AND reason IN ('decode', 'blocked')"), 2).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await.len(), 2);
}

#[tokio::test]
async fn a_rejection_does_not_answer_another_tenants_message() {
    #[idempotent(consumer = "refunds", key = header("event_id"), tenant = header("tenant"))]
    async fn refund(State(calls): State<Calls>, conn: &mut Connection) -> Result<(), BoxError> {
        let is_first = std::mem::replace(&mut *calls.lock().unwrap(), vec![String::new()]).is_empty();
        if is_first { Err(reject("no such account").into()) } else { Ok(record("refund", conn).await?) }
    }

    let (database, queue) = (new_database().await, MemoryQueue::new("refunds"));
    let publish = |tenant: &str| {
        queue.publish(
            &Message::builder().header("event_id", "42").header("tenant", tenant).payload("{}").build(),
        );
    };
    let worker = Running::start(worker(&database, &Calls::default()).consume_from::<refund>(queue.source()));
    publish("a");
    until_count(&database, "{dead_letters} WHERE reason = 'rejected'", 1).await;
    publish("b");
    until_count(&database, "effect", 1).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_without_the_option_runs_the_jobs_of_tenants_in_order() {
    #[idempotent(consumer = "work", key = job_id)]
    async fn rolled_back(Json(name): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
        record(&name, conn).await
    }

    let database = database().await;
    submit(
        &database,
        [job("1", "a").key("k"), job("2", "b").key("k"), job("3", "a").key("k"), job("keyless", "a")],
    )
    .await;
    execute(&database, "UPDATE {consumers} SET handler = ''").await;
    let worker = Running::start(worker(&database, &Calls::default()).consume_enqueued::<rolled_back>());
    until_count(&database, "effect", 4).await;
    worker.stop().await.unwrap();
    assert!(effects(&database).await.iter().filter(|name| *name != "keyless").eq(["1", "2", "3"].iter()));
}

#[tokio::test]
async fn a_brokers_messages_take_turns_and_keep_their_keys_order() {
    let (database, queue) = (new_database().await, MemoryQueue::new("events"));
    let publish = |name: &str, shop: serde_json::Value, key: &str| {
        let payload = json!({ "name": name, "shop": shop }).to_string();
        queue.publish(&Message::builder().header("event_id", name).key(key).payload(payload).build());
    };
    (0..180).for_each(|n| publish(&format!("{} {n}", n % 60), json!(1), &(n % 60).to_string()));
    publish("small", json!("small"), "small");
    publish("ambiguous", json!([1, 2]), "ambiguous");
    let worker = Running::start(worker(&database, &Calls::default()).consume_from::<event>(queue.source()));
    assert!(place_of(&database, "small").await < 120);
    until_count(&database, "effect", 181).await;
    until_count(
        &database,
        "{dead_letters} WHERE reason = 'decode' AND error LIKE 'tenant = json%an array%'",
        1,
    )
    .await;
    worker.stop().await.unwrap();
    let applied = effects(&database).await;
    for key in 0..60 {
        let numbers =
            applied.iter().filter_map(|name| name.strip_prefix(&format!("{key} "))?.parse::<u32>().ok());
        assert!(numbers.is_sorted(), "key {key}: {applied:?}");
    }
}

#[tokio::test]
async fn jobs_timers_and_events_inherit_the_tenant() {
    let database = database().await;
    apply::<order>(&database.pool, &json_message("1", &json!({ "shop": "acme" }))).await.unwrap();
    let tenant_of =
        |job: &Message| job.headers().get_all("tenant").flatten().map(<[u8]>::to_vec).collect::<Vec<_>>();
    let tenants: BTreeSet<_> =
        enqueued::<work>(&database.pool).await.unwrap().iter().map(tenant_of).collect();
    assert_eq!(tenants, [vec![b"acme".to_vec()], vec![b"other".to_vec()]].into());
    assert_eq!(tenant_of(&published(&database.pool).await.unwrap()[0].message), [b"acme"]);
    execute(&database, "UPDATE {timers} SET due_ms = 1").await;
    handstamp_inbox::timers::fire(&database.pool, 0).await.unwrap();
    let backlogs = handstamp_inbox::waiting::tenants::longest_waiting(&database.pool, None, 9).await.unwrap();
    let waiting: BTreeSet<_> = backlogs.iter().map(|it| (&it.tenant[..], it.waiting)).collect();
    assert_eq!(waiting, [(&b"acme"[..], 2), (&b"other"[..], 1)].into());
}

#[tokio::test]
async fn two_tenants_cannot_share_an_id_and_a_handler_without_tenants_gets_none() {
    let database = database().await;
    register::<plain>(&database.pool).await.unwrap();
    let send = async |job| OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await;
    send(job("same", "a").id("1")).await.unwrap();
    let is_refused = async || {
        send(job("same", "a").id("1")).await.unwrap();
        ResubmissionRefused::of(&send(job("same", "b").id("1")).await.unwrap_err()).is_some()
    };
    assert!(is_refused().await);
    let (worker, _) = start(&database);
    place_of(&database, "same").await;
    worker.stop().await.unwrap();
    assert!(is_refused().await, "after it has applied");

    let error = send(Job::new::<plain>(&()).tenant("a")).await.unwrap_err();
    assert!(error.to_string().contains(r#"add `tenant = header("tenant")`"#), "{error}");
    send(Job::new::<plain>(&()).header("tenant", "a")).await.unwrap();
    assert_eq!(
        number(&database, "SELECT count(*) FROM {dead_letters} WHERE turn IS NULL AND tenant IS NULL").await,
        1
    );
}

#[tokio::test]
async fn limits_without_an_effect_are_refused() {
    let (database, queue) = (new_database().await, MemoryQueue::new("events"));
    let (worker, none) = (|| worker(&database, &Calls::default()), Limits::default);
    for (worker, expected) in [
        (worker().consume_enqueued::<work>().limits_for::<work>(none()), "call it before adding the handler"),
        (worker().limits_for::<plain>(none()).consume_enqueued::<work>(), "which this worker does not run"),
        (worker().limits_for::<work>(none().workers(0)).consume_enqueued::<work>(), "from 1 to 1,000"),
        (worker().limits_for::<work>(none().tenant_running(0)).consume_enqueued::<work>(), "at least 1"),
        (
            worker().limits_for::<work>(none().rate_limit("5 per second")).consume_enqueued::<work>(),
            "external calls",
        ),
        (
            worker().limits_for::<plain>(none().tenant_running(3)).consume_enqueued::<plain>(),
            "needs a tenant",
        ),
        (
            worker().limits_for::<order>(none().tenant_running(3)).consume_from::<order>(queue.source()),
            "`per_tenant` needs `mode = stored`",
        ),
    ] {
        let error = Running::start(worker).ended().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn another_processes_leases_count_towards_a_tenants_limit() {
    let (database, calls) = (database().await, Calls::default());
    submit(&database, [job("elsewhere", "large")]).await;
    let consumer = handstamp_inbox::consumers::get(&database.pool, "work").await.unwrap().id;
    handstamp_tests::lease_next(&database.pool, consumer, Duration::from_secs(30)).await.unwrap();
    submit(&database, [job("full", "large"), job("small", "small")]).await;
    let limited = worker(&database, &calls).limits_for::<work>(Limits::default().tenant_running(1));
    let worker = Running::start(limited.consume_enqueued::<work>());
    place_of(&database, "small").await;
    submit(&database, [job("later", "third")]).await;
    place_of(&database, "later").await;
    assert_eq!(effects(&database).await, ["small", "later"]);
    execute(&database, "DELETE FROM {dead_letters} WHERE id = 1").await;
    place_of(&database, "full").await;
    worker.stop().await.unwrap();
}
