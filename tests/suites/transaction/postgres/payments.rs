//! A bad deploy, another job's state and a shutdown each do bounded harm to external calls.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use handstamp::testing::register;
use handstamp::{BoxError, Effects, Health, Job, Json, Kafka, State, Worker, idempotent};
use handstamp_inbox::consumers::pauses;
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, TestTopic, eventually, reached};
use sqlx::Postgres;
use sqlx::postgres::PgPoolOptions;

use super::both::timers::OUTBOX;
use super::both::{number, until_count};
use super::{execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT};

const BACKLOG: Range<i64> = 0..600;
/// The park limit, and the calls that are running when one more exceeds it.
const BOUND: usize = 100 + 1 + 16;
const BAD_CHECK: &str = "ALTER TABLE effect ADD CONSTRAINT bad_deploy CHECK (false)";

/// The payments that the provider has charged.
type Charged = Arc<Mutex<BTreeSet<i64>>>;

fn record(payment: i64, fx: &mut Effects) {
    fx.execute("INSERT INTO effect (event) VALUES ($1)", (payment.to_string(),));
}

/// Defines a handler that charges, records the payment, and then runs `$then`.
macro_rules! payment {
    ($name:ident, [$($option:tt)*]) => { payment!($name, [$($option)*], |_| Ok(())); };
    ($name:ident, [$($option:tt)*], $then:expr) => {
        #[idempotent(consumer = "payments", key = header("event_id"), effect = lease("60 seconds"), $($option)*)]
        async fn $name(Json(payment): Json<i64>, State(charged): State<Charged>, fx: &mut Effects) -> Result<(), BoxError> {
            charged.lock().unwrap().insert(payment);
            record(payment, fx);
            let then: fn(&mut Effects) -> Result<(), BoxError> = $then;
            then(fx)
        }
    };
}

#[expect(clippy::unused_async, reason = "a check must be async")]
async fn was_charged(
    Json(payment): Json<i64>,
    State(charged): State<Charged>,
    fx: &mut Effects,
) -> Result<bool, BoxError> {
    record(payment, fx);
    Ok(charged.lock().unwrap().contains(&payment))
}

/// Only one test uses it.
static ARE_ANSWERS_READABLE: AtomicBool = AtomicBool::new(false);

fn read_answer() -> Result<(), BoxError> {
    if ARE_ANSWERS_READABLE.load(Ordering::Relaxed) { Ok(()) } else { Err("unreadable".into()) }
}

payment!(parks, [on_unknown = park, workers = 16, order = none]);
payment!(retries, [on_unknown = retry, workers = 16]);
payment!(checks, [check = was_charged, workers = 16, batch = 16]);
payment!(panics, [on_unknown = park, workers = 16], |_| panic!("bad_deploy"));
payment!(writes_itself, [on_unknown = park, workers = 16], |_| Err(sqlx::Error::RowNotFound.into()));
payment!(times_out, [on_unknown = retry, workers = 16], |_| Err("no answer".into()));
payment!(loses_answers, [on_unknown = park, workers = 16], |_| read_answer());
payment!(live_loses_answers, [on_unknown = park], |_| read_answer());
payment!(
    limited,
    [on_unknown = retry, workers = 16, park_limit = 10, attempts = 50, retry_for = off, breaker = off]
);
payment!(
    tries_thrice,
    [on_unknown = retry, workers = 16, attempts = 3, retry_for = off, breaker = off],
    |_| read_answer()
);
payment!(
    tries_once,
    [on_unknown = retry, workers = 16, attempts = 1, breaker = off, retry_for = "1 hour"],
    |_| read_answer()
);
payment!(crowded, [on_unknown = park, workers = 500]);
payment!(live_parks, [on_unknown = park]);
payment!(live_retries, [on_unknown = retry, order = key]);
payment!(welcomes, [on_unknown = park], |fx| {
    fx.submit(welcome_job());
    Ok(())
});

#[idempotent(consumer = "welcome", key = header("event_id"))]
fn welcome(_: &mut Effects) -> Result<(), BoxError> {
    Err("no test runs it".into())
}

fn welcome_job() -> Job {
    Job::untyped("welcome", &7).id("welcome-7")
}

type Builder = handstamp::WorkerBuilder<Postgres, Charged>;

/// Where payments come from, with the registration of their handler.
#[derive(Clone, Copy)]
enum Path {
    Jobs(fn(Builder) -> Builder),
    JobsOfOneKey(fn(Builder) -> Builder),
    Kafka(fn(Builder, &str) -> Builder),
}

struct Shop {
    database: Database<Postgres>,
    topic: Option<TestTopic>,
    path: Path,
    charged: Charged,
}

impl Shop {
    async fn new(path: Path) -> Self {
        let database = new_database().await;
        let topic = if let Path::Kafka(_) = path { Some(TestTopic::create(4).await) } else { None };
        register::<parks>(&database.pool).await.unwrap();
        Self { database, topic, path, charged: Charged::default() }
    }

    async fn send(&self, payments: Range<i64>) {
        if let Some(topic) = &self.topic {
            let ids = payments.map(|payment| payment.to_string());
            topic.produce_all(ids.map(|id| Record::new(&*id).key(&*id).header("event_id", id))).await;
            return;
        }
        let jobs = payments.map(|payment| Job::untyped("payments", &payment));
        let jobs = jobs.map(|job| if let Path::JobsOfOneKey(_) = self.path { job.key("all") } else { job });
        OUTBOX.submit_all(&mut *self.database.pool.acquire().await.unwrap(), jobs).await.unwrap();
    }

    fn worker(&self) -> Builder {
        let options = (*self.database.pool.connect_options()).clone();
        let pool = PgPoolOptions::new().max_connections(10).connect_lazy_with(options);
        let worker = Worker::builder(pool).state(Arc::clone(&self.charged));
        match self.path {
            Path::Jobs(consume) | Path::JobsOfOneKey(consume) => consume(worker),
            Path::Kafka(consume) => {
                let topic = self.topic.as_ref().unwrap().name();
                consume(worker.kafka(Kafka::from_env().unwrap()).group_prefix(topic), topic)
            }
        }
    }

    fn start(&self) -> (Running, Health) {
        let worker = self.worker();
        let health = worker.health();
        (Running::start(worker), health)
    }

    fn charges(&self) -> usize {
        self.charged.lock().unwrap().len()
    }

    /// Runs the backlog after a `deploy`, and checks that the worker pauses in time and names the `cause`.
    async fn until_paused(&self, deploy: &str, cause: &str) -> Running {
        execute(&self.database, deploy).await;
        self.send(BACKLOG).await;
        let (worker, health) = self.start();
        eventually(WAIT_TIMEOUT, async || {
            assert!(self.charges() <= BOUND, "{} payments were charged", self.charges());
            let problems = format!("{:?}", health.report().problems);
            let is_paused = problems.contains("Paused") && problems.contains(cause);
            if is_paused {
                return Ok(());
            }
            // Each charge extends the deadline, because the calls of one key take turns.
            reached(self.charges(), usize::MAX).map_err(|error| error.context(problems))
        })
        .await;
        until_count(&self.database, "{consumers} WHERE paused IS NOT NULL", 1).await;
        worker
    }
}

async fn assert_pauses(path: Path, deploy: &str, cause: &str) {
    let shop = Shop::new(path).await;
    shop.until_paused(deploy, cause).await.stop().await.unwrap();
    assert!(shop.charges() <= BOUND, "{} payments were charged", shop.charges());
}

#[tokio::test]
async fn failing_writes_pause_jobs_until_an_operator_resumes_them() {
    let shop = Shop::new(Path::Jobs(Builder::consume_enqueued::<parks>)).await;
    let worker = shop.until_paused(BAD_CHECK, "bad_deploy").await;
    execute(&shop.database, "ALTER TABLE effect DROP CONSTRAINT bad_deploy").await;
    pauses::set(&shop.database.pool, "payments", None).await.unwrap();
    until_count(&shop.database, "{dead_letters} WHERE reason <> 'unknown'", 0).await;
    worker.stop().await.unwrap();
    let unknown = number(&shop.database, "SELECT count(*) FROM {dead_letters}").await;
    assert!(unknown <= BOUND.try_into().unwrap(), "{unknown}");
    assert_eq!(number(&shop.database, "SELECT count(*) FROM effect").await, BACKLOG.end - unknown);
}

#[tokio::test]
async fn failing_writes_pause_jobs_that_retry_or_check() {
    let rename = "ALTER TABLE effect RENAME event TO renamed";
    assert_pauses(Path::Jobs(Builder::consume_enqueued::<retries>), BAD_CHECK, "bad_deploy").await;
    assert_pauses(Path::Jobs(Builder::consume_enqueued::<checks>), rename, "does not exist").await;
}

#[tokio::test]
async fn failing_writes_pause_the_jobs_of_one_key() {
    assert_pauses(Path::JobsOfOneKey(Builder::consume_enqueued::<parks>), BAD_CHECK, "bad_deploy").await;
}

#[tokio::test]
async fn failing_writes_pause_kafka_records() {
    let retrying = Path::Kafka(|worker, topic| worker.consume::<live_retries>(topic));
    assert_pauses(retrying, BAD_CHECK, "bad_deploy").await;
    assert_pauses(Path::Kafka(|worker, topic| worker.consume::<live_parks>(topic)), BAD_CHECK, "100").await;
}

#[tokio::test]
async fn a_panic_or_a_data_error_after_the_call_pauses_jobs() {
    assert_pauses(Path::Jobs(Builder::consume_enqueued::<writes_itself>), "", "no rows").await;
    assert_pauses(Path::Jobs(Builder::consume_enqueued::<panics>), "", "bad_deploy").await;
}

#[tokio::test]
async fn failing_writes_pause_jobs_sooner_with_a_lower_park_limit() {
    let shop = Shop::new(Path::Jobs(Builder::consume_enqueued::<limited>)).await;
    shop.until_paused(BAD_CHECK, "bad_deploy").await.stop().await.unwrap();
    assert!(shop.charges() <= 10 + 1 + 16, "{}", shop.charges());
}

#[tokio::test]
async fn health_names_the_error_of_a_write_that_keeps_being_retried() {
    let conflict = "
        CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            RAISE lock_not_available USING MESSAGE = 'the ledger is locked';
        END $$;
        CREATE TRIGGER conflict BEFORE INSERT ON effect FOR EACH ROW EXECUTE FUNCTION conflict()";
    let intervals = Intervals {
        inspect: Duration::from_millis(250),
        retrying: Duration::from_secs(1),
        ..Intervals::default()
    };
    for path in [
        Path::Jobs(Builder::consume_enqueued::<parks>),
        Path::Kafka(|worker, topic| worker.consume::<live_parks>(topic)),
    ] {
        let shop = Shop::new(path).await;
        execute(&shop.database, conflict).await;
        shop.send(0..1).await;
        let worker = shop.worker();
        let health = worker.health();
        let worker = Running::with_intervals(worker, intervals);
        let reports = |expected: bool| {
            let problems = format!("{:?}", health.report().problems);
            ensure!(problems.contains("the ledger is locked") == expected, "{problems}");
            Ok(())
        };
        eventually(WAIT_TIMEOUT, async || reports(true)).await;
        execute(&shop.database, "DROP TRIGGER conflict ON effect").await;
        until_count(&shop.database, "effect", 1).await;
        eventually(WAIT_TIMEOUT, async || reports(false)).await;
        worker.stop().await.unwrap();
    }
}

#[tokio::test]
async fn unanswered_calls_that_need_an_operator_slow_a_consumer_until_one_is_answered() {
    ARE_ANSWERS_READABLE.store(false, Ordering::Relaxed);
    let paths = [
        Path::Jobs(Builder::consume_enqueued::<loses_answers>),
        Path::Kafka(|worker, topic| worker.consume::<live_loses_answers>(topic)),
    ];
    let slowed = futures_util::future::join_all(paths.map(async |path| {
        let shop = Shop::new(path).await;
        shop.send(0..60).await;
        let (worker, _) = shop.start();
        until_count(&shop.database, "{consumers} WHERE slowed_build IS NOT NULL", 1).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        (i64::try_from(shop.charges()).unwrap(), shop, worker)
    }))
    .await;
    ARE_ANSWERS_READABLE.store(true, Ordering::Relaxed);
    for (in_doubt, shop, worker) in slowed {
        assert!((11..=11 + 16).contains(&in_doubt), "{in_doubt}");
        eventually(Duration::from_mins(2), async || reached(shop.charges(), 60)).await;
        until_count(&shop.database, "effect", 60 - in_doubt).await;
        until_count(&shop.database, "{dead_letters} WHERE reason = 'unknown'", in_doubt).await;
        worker.stop().await.unwrap();
    }
}

#[tokio::test]
async fn unanswered_calls_that_are_retried_pause_nothing() {
    let shop = Shop::new(Path::Jobs(Builder::consume_enqueued::<times_out>)).await;
    shop.send(0..125).await;
    let (worker, _) = shop.start();
    eventually(WAIT_TIMEOUT, async || reached(shop.charges(), 125)).await;
    worker.stop().await.unwrap();
    assert!(pauses::list(&shop.database.pool).await.unwrap().is_empty());
}

#[tokio::test]
async fn unanswered_calls_open_the_breaker_despite_attempts_and_recover_unaided() {
    // Without `retry_for`, the few payments that use up their attempts meanwhile need an operator.
    for (path, most_unknown) in [
        (Path::Jobs(Builder::consume_enqueued::<tries_thrice>), 16),
        (Path::Jobs(Builder::consume_enqueued::<tries_once>), 0),
    ] {
        ARE_ANSWERS_READABLE.store(false, Ordering::Relaxed);
        let shop = Shop::new(path).await;
        shop.send(BACKLOG).await;
        let (worker, health) = shop.start();
        // A count of these calls would have paused the consumer by then.
        eventually(WAIT_TIMEOUT, async || reached(shop.charges().min(BOUND), BOUND)).await;
        eventually(WAIT_TIMEOUT, async || {
            assert!(shop.charges() < BACKLOG.count(), "every payment was charged, and none was recorded");
            let problems = format!("{:?}", health.report().problems);
            ensure!(problems.contains("CircuitOpen"), "{problems}");
            Ok(())
        })
        .await;
        ARE_ANSWERS_READABLE.store(true, Ordering::Relaxed);
        until_count(&shop.database, "{dead_letters} WHERE closed_at IS NULL AND reason <> 'unknown'", 0)
            .await;
        worker.stop().await.unwrap();
        assert!(pauses::list(&shop.database.pool).await.unwrap().is_empty());
        let unknown =
            number(&shop.database, "SELECT count(*) FROM {dead_letters} WHERE closed_at IS NULL").await;
        assert!(unknown <= most_unknown, "{unknown} payments need an operator");
        assert_eq!(number(&shop.database, "SELECT count(*) FROM effect").await, BACKLOG.end - unknown);
    }
}

#[tokio::test]
async fn a_call_that_submits_an_unknown_or_stopped_job_is_recorded() {
    let stopped = "reason = 'failed', replay_error = 'stopped by an operator'";
    for (path, state) in [
        (Path::Jobs(Builder::consume_enqueued::<welcomes>), "reason = 'unknown'"),
        (Path::Kafka(|worker, topic| worker.consume::<welcomes>(topic)), "reason = 'unknown'"),
        (Path::Jobs(Builder::consume_enqueued::<welcomes>), stopped),
    ] {
        let shop = Shop::new(path).await;
        register::<welcome>(&shop.database.pool).await.unwrap();
        OUTBOX.submit(&mut *shop.database.pool.acquire().await.unwrap(), welcome_job()).await.unwrap();
        execute(
            &shop.database,
            &format!("UPDATE {{dead_letters}} SET replay_at = NULL, was_stored = true, {state}"),
        )
        .await;
        shop.send(0..3).await;
        let (worker, _) = shop.start();
        until_count(&shop.database, "effect", 3).await;
        worker.stop().await.unwrap();
        assert_eq!(
            number(&shop.database, "SELECT count(*) FROM {dead_letters} WHERE reason = 'collision'").await,
            3
        );
        assert_eq!(number(&shop.database, "SELECT count(replay_at) FROM {dead_letters}").await, 0);
    }
}

async fn assert_no_call_after_the_signal(path: Path) {
    let shop = Shop::new(path).await;
    let mut lock = shop.database.pool.begin().await.unwrap();
    sqlx::raw_sql("LOCK handstamp.leases IN SHARE MODE").execute(&mut *lock).await.unwrap();
    shop.send(0..16).await;
    let (mut worker, health) = shop.start();
    let waiter =
        "(SELECT FROM pg_locks JOIN pg_database d ON d.oid = database WHERE datname = current_database()
                   AND relation = 'handstamp.leases'::regclass AND NOT granted LIMIT 1) AS waiter";
    until_count(&shop.database, waiter, 1).await;
    worker.ask_to_stop();
    eventually(WAIT_TIMEOUT, async || {
        let report = format!("{:?}", health.report());
        ensure!(report.contains("Stop"), "{report}");
        Ok(())
    })
    .await;
    lock.rollback().await.unwrap();
    worker.stop().await.unwrap();
    assert_eq!(shop.charges(), 0);
    let (next, _) = shop.start();
    until_count(&shop.database, "effect", 16).await;
    next.stop().await.unwrap();
}

#[tokio::test]
async fn a_stopping_worker_leaves_waiting_jobs_to_the_next() {
    assert_no_call_after_the_signal(Path::Jobs(Builder::consume_enqueued::<parks>)).await;
}

#[tokio::test]
async fn a_stopping_worker_leaves_waiting_records_to_the_next() {
    assert_no_call_after_the_signal(Path::Kafka(|worker, topic| worker.consume::<live_parks>(topic))).await;
}

#[tokio::test]
async fn finished_calls_are_written_before_new_ones_start() {
    let shop = Shop::new(Path::Jobs(Builder::consume_enqueued::<crowded>)).await;
    let observe = "CREATE FUNCTION open_calls() RETURNS int8 RETURN (SELECT count(*) FROM {leases});
                   ALTER TABLE effect ADD open int8 DEFAULT open_calls()";
    execute(&shop.database, observe).await;
    shop.send(BACKLOG).await;
    let (worker, _) = shop.start();
    eventually(WAIT_TIMEOUT, async || reached(shop.charges().min(200), 200)).await;
    worker.stop().await.unwrap();
    let most = number(&shop.database, "SELECT max(open) FROM effect").await;
    assert!(most <= 30, "{most} calls were unrecorded at once, on a pool of 10");
    let recorded = number(&shop.database, "SELECT count(*) FROM effect").await;
    assert_eq!(usize::try_from(recorded), Ok(shop.charges()));
    assert_eq!(number(&shop.database, "SELECT count(*) FROM {leases}").await, 0);
}

#[tokio::test]
async fn a_cloudevent_in_another_spelling_does_not_repeat_a_call_in_doubt() {
    static CALLS: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    #[handstamp::idempotent(consumer = "spelled", key = cloudevents, effect = lease("60 seconds"), on_unknown = retry)]
    async fn pay(_effects: &mut Effects) -> Result<(), BoxError> {
        CALLS.fetch_add(1, Ordering::SeqCst);
        tokio::task::yield_now().await;
        Err("the provider timed out".into())
    }
    let database = new_database().await;
    let event = |source| {
        handstamp::Message::builder().header("ce_source", source).header("ce_id", "a").payload("{}").build()
    };
    handstamp::apply::<pay>(&database.pool, &event("\"/shop\"")).await.unwrap_err();
    let resent = handstamp::apply::<pay>(&database.pool, &event("/shop")).await.unwrap();
    assert_eq!((resent, CALLS.load(Ordering::SeqCst)), (handstamp::Disposition::Parked, 1));
}
