//! Calls that share their transactions keep the guarantees of single ones.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Effects, Job, Json, State, Worker, WorkerBuilder, idempotent};
use handstamp_tests::{Proxy, Running, eventually, reached};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Postgres};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::both::timers::OUTBOX;
use super::both::{number, until_count};
use super::{execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT};

const JOBS: i64 = 40;
/// On a busy machine, a group can run out of time before it commits.
const TRIES: usize = 5;

/// Counts calls. It answers when told, so that they finish together.
#[derive(Clone, Default)]
struct Provider {
    calls: Arc<Mutex<Vec<i64>>>,
    answers: watch::Sender<bool>,
}

#[idempotent(
    consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 100, batch = 100
)]
async fn call(
    Json(job): Json<i64>,
    State(provider): State<Provider>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    provider.calls.lock().unwrap().push(job);
    provider.answers.subscribe().wait_for(|answers| *answers).await?;
    fx.execute("INSERT INTO effect (event) VALUES ($1)", (job.to_string(),));
    Ok(())
}

#[idempotent(
    consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 100, batch = 1
)]
async fn alone(job: Json<i64>, provider: State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
    call(job, provider, fx).await
}

#[idempotent(consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 100)]
async fn parks(job: Json<i64>, provider: State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
    call(job, provider, fx).await
}

#[idempotent(consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, workers = 100)]
async fn retries(job: Json<i64>, provider: State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
    call(job, provider, fx).await
}

/// Where the first group of several calls is blocked.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Point {
    Check,
    Begin,
    BeginCommit,
    Write,
    WriteCommit,
}

struct Scene {
    database: Database<Postgres>,
    proxy: Proxy,
    provider: Provider,
}

/// A worker on its own runtime, so that all its tasks can end at once.
struct Process(Running, Runtime);

impl Process {
    async fn stop(self) {
        self.0.stop().await.unwrap();
        self.1.shutdown_background();
    }
}

type Setup = WorkerBuilder<Postgres, Provider>;

impl Scene {
    async fn new() -> Self {
        let database = new_database().await;
        register::<call>(&database.pool).await.unwrap();
        let proxy = Proxy::to(&database.direct_options()).await;
        let this = Self { database, proxy, provider: Provider::default() };
        this.submit(0..JOBS).await;
        this
    }

    async fn submit(&self, jobs: impl Iterator<Item = i64>) {
        let jobs = jobs.map(|job| Job::new::<call>(&job).id(job.to_string()));
        let mut transaction = self.database.pool.begin().await.unwrap();
        OUTBOX.submit_all(&mut transaction, jobs).await.unwrap();
        transaction.commit().await.unwrap();
    }

    fn start_with(&self, consume: fn(Setup) -> Setup) -> Process {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let context = runtime.enter();
        let options = self.proxy.route(self.database.direct_options());
        let worker = Worker::builder(PgPoolOptions::new().max_connections(8).connect_lazy_with(options));
        let running =
            Running::start(consume(worker.grace_period(Duration::ZERO).state(self.provider.clone())));
        drop(context);
        Process(running, runtime)
    }

    fn start(&self) -> Process {
        self.start_with(Setup::consume_enqueued::<call>)
    }

    fn calls(&self) -> Vec<i64> {
        let mut calls = self.provider.calls.lock().unwrap().clone();
        calls.sort_unstable();
        calls
    }

    async fn until_calls(&self, count: i64) {
        eventually(WAIT_TIMEOUT, async || reached(self.calls().len().try_into()?, count)).await;
    }

    async fn answer_together(&self) {
        self.until_calls(JOBS).await;
        self.provider.answers.send_replace(true);
    }

    /// Starts a worker, and returns once a group is blocked at `point`. That is no lock wait, which the worker would cancel.
    async fn blocked_at(point: Point) -> (Self, Process) {
        for _ in 0..TRIES {
            if let Some(blocked) = Self::try_to_block(point).await {
                return blocked;
            }
        }
        panic!("no group reached {point:?}");
    }

    async fn try_to_block(point: Point) -> Option<(Self, Process)> {
        let this = Self::new().await;
        let (table, timing) = match point {
            Point::Check => ("handstamp.inbox", ""),
            Point::Begin => ("handstamp.leases", ""),
            Point::BeginCommit => ("handstamp.leases", "INITIALLY DEFERRED"),
            Point::Write => ("effect", ""),
            Point::WriteCommit => ("closed", "INITIALLY DEFERRED"),
        };
        // A group runs deferred triggers before it closes its rows, so the last trigger must be deferred again.
        let script = format!(
            "CREATE SEQUENCE blocks; CREATE TABLE released (); CREATE TABLE closed ();
             CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 IF current_setting('test.has_row', true) = 'on' OR (SELECT is_called FROM blocks) THEN
                     PERFORM nextval('blocks');
                     SET LOCAL client_connection_check_interval = 0;
                     WHILE NOT EXISTS (SELECT FROM released) LOOP PERFORM pg_sleep(0.01); END LOOP;
                 END IF;
                 SET LOCAL test.has_row = 'on';
                 RETURN NULL;
             END $$;
             CREATE CONSTRAINT TRIGGER block AFTER INSERT ON {table} {timing} FOR EACH ROW EXECUTE FUNCTION block();
             CREATE FUNCTION close() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 SET CONSTRAINTS ALL DEFERRED; INSERT INTO closed DEFAULT VALUES; RETURN NULL;
             END $$;
             CREATE TRIGGER close AFTER DELETE ON handstamp.dead_letters FOR EACH ROW EXECUTE FUNCTION close()"
        );
        sqlx::raw_sql(AssertSqlSafe(script)).execute(&this.database.pool).await.unwrap();
        let worker = this.start();
        if matches!(point, Point::Write | Point::WriteCommit) {
            this.until_calls(JOBS).await;
        }
        this.provider.answers.send_replace(true);
        until_count(&this.database, "blocks WHERE is_called OR NOT EXISTS (SELECT FROM {dead_letters})", 1)
            .await;
        if number(&this.database, "SELECT count(*) FROM blocks WHERE is_called").await == 1 {
            return Some((this, worker));
        }
        worker.stop().await;
        None
    }

    async fn release(&self) {
        execute(&self.database, "INSERT INTO released DEFAULT VALUES").await;
    }

    /// Starts another worker without waiting for the leases of the last. The table locks wait for its transactions.
    async fn take_over(&self) -> Process {
        execute(&self.database, "LOCK {leases}; UPDATE {leases} SET locked_until = NULL").await;
        let expire = "LOCK {dead_letters}; UPDATE {dead_letters} SET replay_at = now(), taken = 0 WHERE replay_at > now()";
        execute(&self.database, expire).await;
        self.start()
    }

    async fn jobs(&self, query: &'static str) -> Vec<i64> {
        sqlx::query_scalar(query).fetch_all(&self.database.pool).await.unwrap()
    }

    /// Waits until every job is applied or parked, checks that none was called or applied twice, and returns the parked ones.
    async fn parked(&self, worker: Process) -> Vec<i64> {
        until_count(&self.database, "{dead_letters} WHERE reason = 'stored'", 0).await;
        worker.stop().await;
        let applied = self.jobs("SELECT event::int8 FROM effect").await;
        let parked =
            self.jobs("SELECT convert_from(payload, 'UTF8')::int8 FROM handstamp.dead_letters").await;
        let (mut all, calls) = ([&applied[..], &parked].concat(), self.calls());
        all.sort_unstable();
        assert_eq!(all, (0..JOBS).collect::<Vec<_>>());
        assert!(calls.is_sorted_by(|one, next| one < next), "a call was repeated: {calls:?}");
        assert!(applied.iter().all(|job| calls.contains(job)));
        assert_eq!(
            number(&self.database, "SELECT count(*) FROM {leases}").await,
            i64::try_from(parked.len()).unwrap()
        );
        parked
    }

    async fn transactions(&self, rows: &str) -> i64 {
        number(&self.database, &format!("SELECT count(DISTINCT xmin::text) FROM {rows}")).await
    }
}

const POINTS: [Point; 5] = [Point::Check, Point::Begin, Point::BeginCommit, Point::Write, Point::WriteCommit];

/// Counts the transactions that begin calls, and those that write their effects.
async fn transactions(consume: fn(Setup) -> Setup) -> [i64; 2] {
    let scene = Scene::new().await;
    let worker = scene.start_with(consume);
    scene.until_calls(JOBS).await;
    assert_eq!(number(&scene.database, "SELECT count(*) FROM {leases} WHERE open_calls = 1").await, JOBS);
    let begins = scene.transactions("{leases}").await;
    scene.answer_together().await;
    assert!(scene.parked(worker).await.is_empty());
    [begins, scene.transactions("effect").await]
}

#[tokio::test]
async fn without_batch_each_call_writes_in_its_own_transaction() {
    assert_eq!(transactions(Setup::consume_enqueued::<retries>).await[1], JOBS);
}

/// A kill between that commit and the calls would leave all of them to an operator.
#[tokio::test]
async fn without_batch_calls_that_park_do_not_begin_together() {
    assert_eq!(transactions(Setup::consume_enqueued::<parks>).await, [JOBS; 2]);
}

#[tokio::test]
async fn a_group_stays_within_the_cache_of_subtransactions() {
    let scene = Scene::new().await;
    let three_each = "
        CREATE TABLE audit (transaction xid8 DEFAULT pg_current_xact_id());
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            FOR step IN 1..3 LOOP
                BEGIN INSERT INTO audit DEFAULT VALUES; EXCEPTION WHEN unique_violation THEN END;
            END LOOP;
            RETURN NULL;
        END $$;
        CREATE TRIGGER audit AFTER INSERT ON effect FOR EACH ROW EXECUTE FUNCTION audit()";
    execute(&scene.database, three_each).await;
    let worker = scene.start();
    scene.answer_together().await;
    assert!(scene.parked(worker).await.is_empty());
    let most =
        number(&scene.database, "SELECT count(*) FROM audit GROUP BY transaction ORDER BY 1 DESC LIMIT 1")
            .await;
    assert!(most <= 64, "{most}");
}

#[tokio::test]
async fn with_a_batch_of_1_each_call_has_its_own_transactions() {
    assert_eq!(transactions(Setup::consume_enqueued::<alone>).await, [JOBS; 2]);
}

/// A sequence counts the calls that join another's write, because a group that runs out of time rolls back.
/// `a_kill_leaves_only_recorded_calls_unknown` checks that groups commit.
#[tokio::test]
async fn calls_share_transactions_if_batch_is_above_1() {
    let scene = Scene::new().await;
    let count_followers = "
        CREATE SEQUENCE followers;
        CREATE FUNCTION follow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('test.has_row', true) = 'on' THEN PERFORM nextval('followers'); END IF;
            SET LOCAL test.has_row = 'on';
            RETURN NULL;
        END $$;
        CREATE TRIGGER follow AFTER DELETE ON {leases} FOR EACH ROW EXECUTE FUNCTION follow()";
    execute(&scene.database, count_followers).await;
    let worker = scene.start();
    scene.until_calls(JOBS).await;
    let begins = scene.transactions("{leases}").await;
    assert!(begins <= JOBS / 2, "the calls began in {begins} transactions");
    scene.answer_together().await;
    assert!(scene.parked(worker).await.is_empty());
    let followers = number(&scene.database, "SELECT last_value FROM followers").await;
    assert!(followers >= JOBS / 2, "only {followers} calls joined another's write");
}

#[tokio::test]
async fn a_failed_write_or_a_lost_lease_repeats_no_other_call() {
    for fault in [
        "ALTER TABLE effect ADD CHECK (event <> '5')",
        "UPDATE {leases} SET token = 1, locked_until = NULL WHERE idempotency_key LIKE '%:calls:5'",
    ] {
        let scene = Scene::new().await;
        let worker = scene.start();
        scene.until_calls(JOBS).await;
        execute(&scene.database, fault).await;
        scene.answer_together().await;
        assert_eq!(scene.parked(worker).await, [5], "{fault}");
    }
}

#[tokio::test]
async fn a_duplicate_in_a_group_is_not_called() {
    let scene = Scene::new().await;
    scene.provider.answers.send_replace(true);
    assert!(scene.parked(scene.start()).await.is_empty());
    scene.submit((0..JOBS).flat_map(|job| [job, JOBS + job])).await;
    let worker = scene.start();
    until_count(&scene.database, "{dead_letters}", 0).await;
    worker.stop().await;
    assert_eq!(scene.calls(), (0..2 * JOBS).collect::<Vec<_>>());
    assert_eq!(number(&scene.database, "SELECT count(*) FROM effect").await, 2 * JOBS);
}

#[tokio::test]
async fn a_lost_commit_repeats_no_call_and_leaves_none_unknown() {
    for point in POINTS {
        let (scene, worker) = Scene::blocked_at(point).await;
        scene.proxy.close_for(Duration::from_millis(50)).await;
        scene.release().await;
        assert_eq!(scene.parked(worker).await, [0_i64; 0], "{point:?}");
    }
}

#[tokio::test]
async fn a_shutdown_leaves_no_job_unknown_that_never_started() {
    for point in POINTS {
        let (scene, mut worker) = Scene::blocked_at(point).await;
        worker.0.ask_to_stop();
        scene.release().await;
        worker.stop().await;
        let called = scene.calls();
        let parked = scene.parked(scene.take_over().await).await;
        assert!(parked.iter().all(|job| called.contains(job)), "{point:?}: {parked:?} of {called:?}");
    }
}

#[tokio::test]
async fn a_kill_leaves_only_recorded_calls_unknown() {
    for point in POINTS {
        let (scene, Process(_running, runtime)) = Scene::blocked_at(point).await;
        tokio::task::spawn_blocking(|| drop(runtime)).await.unwrap();
        scene.release().await;
        execute(&scene.database, "BEGIN; LOCK {leases}; COMMIT").await;
        let recorded = number(&scene.database, "SELECT count(*) FROM {leases}").await;
        let parked = scene.parked(scene.take_over().await).await;
        assert_eq!(i64::try_from(parked.len()).unwrap(), recorded, "{point:?}");
        let is_between_commits = matches!(point, Point::BeginCommit | Point::Write);
        assert!(if is_between_commits { recorded > 1 } else { recorded < JOBS - 1 }, "{point:?}: {recorded}");
    }
}

#[tokio::test]
async fn jobs_that_are_cancelled_during_their_check_are_not_called() {
    let (scene, worker) = Scene::blocked_at(Point::Check).await;
    let ids = scene.jobs("SELECT id FROM handstamp.dead_letters").await;
    handstamp_inbox::jobs::cancel(&scene.database.pool, ids).await.unwrap();
    let cancelled = scene
        .jobs(
            "SELECT convert_from(payload, 'UTF8')::int8 FROM handstamp.dead_letters \
             WHERE outcome = 'dropped'",
        )
        .await;
    scene.release().await;
    scene.submit(JOBS..=JOBS).await;
    until_count(&scene.database, "{dead_letters} WHERE closed_at IS NULL", 0).await;
    worker.stop().await;
    assert!(cancelled.len() > 1);
    assert_eq!(scene.calls(), (0..=JOBS).filter(|job| !cancelled.contains(job)).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_group_with_slow_statements_yields_its_locks() {
    let scene = Scene::new().await;
    execute(&scene.database, "ALTER TABLE effect ADD slow text DEFAULT pg_sleep(0.06)::text").await;
    let worker = scene.start();
    scene.answer_together().await;
    until_count(&scene.database, "effect", JOBS).await;
    let largest = "SELECT count(*) FROM effect GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1";
    assert!(number(&scene.database, largest).await < 16, "a group kept its locks for a second");
    assert!(scene.parked(worker).await.is_empty());
}

#[idempotent(
    consumer = "calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 100, batch = 100
)]
async fn for_tenants(job: Json<i64>, provider: State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
    if job.0 % 2 == 0 {
        fx.execute("SELECT set_config('app.tenant', $1, true)", (job.0.to_string(),));
    }
    call(job, provider, fx).await
}

#[tokio::test]
async fn no_call_sees_another_calls_tenant() {
    let scene = Scene::new().await;
    execute(
        &scene.database,
        "ALTER TABLE effect ADD tenant text DEFAULT current_setting('app.tenant', true)",
    )
    .await;
    let worker = scene.start_with(Setup::consume_enqueued::<for_tenants>);
    scene.answer_together().await;
    assert!(scene.parked(worker).await.is_empty());
    assert_eq!(number(&scene.database, "SELECT count(*) FROM effect WHERE tenant <> ''").await, JOBS / 2);
}
