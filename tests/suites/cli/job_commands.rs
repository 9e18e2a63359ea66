//! Every operator's command on a job in every state, while a worker runs a handler with `on_dead`.
//!
//! Each test lists the jobs that its command changes. All others must end as they would have without it, and each preview must
//! name the jobs and the failure jobs that the command then has.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use handstamp::JobState::{self, Applied, Cancelled, Failed, Retrying, Stopped, Waiting};
use handstamp::testing::register;
use handstamp::{
    BoxError, Effects, Job, JobRef, JobStatus, Json, Outbox, State, Timer, Worker, idempotent, reject,
    retry_after,
};
use handstamp_tests::{Running, TestDatabase, eventually, reached};
use serde_json::{Value, json};
use sqlx::PgConnection;
use tokio::sync::Semaphore;

use crate::role::execute;
use crate::runner::{CliRunner, Run, migrated};

const HOUR: Duration = Duration::from_hours(1);
const TIMEOUT: Duration = Duration::from_mins(1);

/// Each job, and the state in which it ends if no command changes it.
const JOBS: [(&str, JobState); 13] = [
    ("waiting", Waiting),
    ("delayed", Waiting),
    // It is behind `blocker`.
    ("blocked", Waiting),
    // The first call of one, and the retry of the other, run during the command. Both then fail.
    ("calling", Retrying),
    ("recalling", Retrying),
    ("retrying", Retrying),
    ("stopped", Stopped),
    // It failed before its handler had `on_dead`.
    ("failed", Failed),
    // Its failure job keeps failing.
    ("refunding", Failed),
    ("refunded", Failed),
    ("applied", Applied),
    ("cancelled", Cancelled),
    // Only the commands for a whole consumer select it.
    ("blocker", Retrying),
];
const WITH_FAILURE_JOB: [&str; 2] = ["refunding", "refunded"];

#[derive(Clone)]
struct Provider {
    calls: Arc<Mutex<BTreeMap<String, u32>>>,
    /// The slow calls end when this closes.
    gate: Arc<Semaphore>,
}

#[idempotent(
    consumer = "payouts", key = job_id, effect = lease("10 minutes"), on_unknown = retry, timeout = "5 minutes",
    attempts = 1, breaker = off, retry_for = "24 hours", workers = 8, on_dead = refund
)]
async fn pay(
    Json(id): Json<String>,
    State(provider): State<Provider>,
    _: &mut Effects,
) -> Result<(), BoxError> {
    let call =
        *provider.calls.lock().expect("no panic").entry(id.clone()).and_modify(|it| *it += 1).or_insert(1);
    match (id.as_str(), call) {
        ("calling", _) | ("recalling", 2..) => drop(provider.gate.acquire().await),
        ("recalling" | "retrying" | "stopped" | "failed" | "blocker", 1) => {}
        ("refunding" | "refunded", 1) => return Err(reject("declined").into()),
        _ => return Ok(()),
    }
    Err(retry_after(HOUR, "unavailable").into())
}

#[idempotent(consumer = "refunds", key = job_id)]
async fn refund(Json(id): Json<String>, conn: &mut PgConnection) -> Result<(), BoxError> {
    if id == "refunding" {
        return Err(retry_after(HOUR, "broken").into());
    }
    sqlx::query("INSERT INTO refunds VALUES ($1)").bind(id).execute(conn).await?;
    Ok(())
}

/// What a preview promises, or a command reports.
#[derive(Debug, Default, PartialEq)]
struct Effect {
    selected: usize,
    failure_jobs: u64,
}

impl Effect {
    fn of(run: &Run) -> Self {
        let document: Value = serde_json::from_str(&run.stdout).unwrap_or_default();
        if document["calling"].get(0).is_some() {
            return Self::default();
        }
        let failure_jobs = document["failure_jobs"]["refunds"].as_u64().unwrap_or(0);
        let lists = ["letters", "jobs", "timers"].map(|name| document[name].as_array().map_or(0, Vec::len));
        // A delayed job has no row to list until it is cancelled.
        let is_delayed = document["timer"].is_string() || failure_jobs > 0;
        Self { selected: lists.into_iter().sum::<usize>().max(is_delayed.into()), failure_jobs }
    }
}

struct Scene {
    database: TestDatabase,
    cli: CliRunner,
    provider: Provider,
    worker: Running,
}

impl Scene {
    async fn new() -> Result<Self> {
        let (database, outbox) = (migrated().await, Outbox::without_relay());
        let (pool, cli) = (database.pool().clone(), CliRunner::on(&database.url()));
        execute(&pool, "CREATE TABLE refunds (payout text)").await;
        register::<pay>(&pool).await?;
        let mut transaction = pool.begin().await?;
        for (id, _) in JOBS.into_iter().rev() {
            let job =
                Job::new::<pay>(&id.to_owned()).id(id).key(if id == "blocker" { "blocked" } else { id });
            match id {
                "delayed" => outbox.schedule(&mut transaction, Timer::after(HOUR, job)).await?,
                _ => outbox.submit(&mut transaction, job).await?,
            };
        }
        let _cancelled = outbox.cancel_job(&mut transaction, JobRef::new::<pay>("cancelled")).await?;
        transaction.commit().await?;
        let change = async |id: &str, columns: &str| {
            execute(&pool, format!("UPDATE handstamp.dead_letters SET {columns} WHERE message_key = '{id}'"))
                .await;
        };
        change("waiting", "replay_at = now() + interval '1 hour'").await;

        let provider = Provider { calls: Arc::default(), gate: Arc::new(Semaphore::new(0)) };
        let worker = Worker::builder(pool.clone()).state(provider.clone());
        let worker = Running::start(worker.consume_enqueued::<pay>().consume_enqueued::<refund>());
        let scene = Self { database, cli, provider, worker };
        let parked = "SELECT count(*) FROM handstamp.dead_letters WHERE reason <> 'stored'";
        scene.until_count(parked, 7).await;
        scene.until_count("SELECT count(*) FROM refunds", 1).await;
        change("recalling", "replay_at = now()").await;
        change("failed", "replay_at = NULL, retrying_since = NULL").await;
        scene.cli.run(["dlq", "cancel", &scene.target("stopped", "ROW").await?]).await.done();
        eventually(TIMEOUT, async || {
            let calls = scene.provider.calls.lock().expect("no panic").clone();
            ensure!(calls.get("calling") == Some(&1) && calls.get("recalling") == Some(&2), "{calls:?}");
            ensure!(scene.status("applied").await?.state == Applied);
            Ok(())
        })
        .await;
        Ok(scene)
    }

    async fn until_count(&self, query: &'static str, count: i64) {
        let read = || sqlx::query_scalar::<_, i64>(query).fetch_one(self.database.pool());
        eventually(TIMEOUT, async || reached(read().await?, count).context(query)).await;
    }

    async fn status(&self, id: &str) -> Result<JobStatus> {
        let mut connection = self.database.pool().acquire().await?;
        Outbox::without_relay()
            .job_status(&mut *connection, JobRef::new::<pay>(id))
            .await?
            .context("no such job")
    }

    /// Replaces a placeholder with the job's id, row or timer. A job that has none gets one that does not exist.
    async fn target(&self, id: &str, word: &str) -> Result<String> {
        let field = match word {
            "ID" => return Ok(id.to_owned()),
            "ROW" => "id",
            "TIMER" => "timer",
            _ => return Ok(word.to_owned()),
        };
        let job = self.cli.json(["jobs", "show", "--consumer=payouts", "--id", id, "--json"]).await;
        Ok(job[field].as_str().map_or_else(|| job[field].as_i64().unwrap_or(0).to_string(), str::to_owned))
    }

    async fn count_failure_jobs(&self) -> Result<u64> {
        let count = sqlx::query_scalar("SELECT count(failure_job) FROM handstamp.dead_letters");
        Ok(count.fetch_one(self.database.pool()).await.map(i64::unsigned_abs)?)
    }

    /// Previews a command for one job and runs it.
    async fn run(&self, command: &str, id: &str) -> Result<()> {
        let mut words = Vec::new();
        for word in command.split(' ') {
            words.push(self.target(id, word).await?);
        }
        let run = async |flags: &[&str]| {
            self.cli.run_with(words.iter().map(String::as_str).chain(flags.iter().copied())).await
        };
        let before = self.count_failure_jobs().await?;
        let (preview, confirmation) = match &command[..10] {
            // It has no preview, and submits nothing.
            "dlq cancel" => return (run(&[]).await.code < 2).then_some(()).context("invalid arguments"),
            "dlq replay" => ("--dry-run", &["--no-wait", "--yes"][..]),
            _ => ("--", &["--yes"][..]),
        };
        let (text, promised) = (run(&[preview]).await, run(&["--json", preview]).await);
        let result = run(&[&["--json"], confirmation].concat()).await;
        let context = format!("`{command}` for `{id}`: {text:?} {promised:?} {result:?}");
        let effect = Effect::of(&promised);
        ensure!(result.code < 2 && effect == Effect::of(&result), "{context}");
        ensure!(effect.failure_jobs == 0 || text.stdout.contains("to `refunds`"), "{context}");
        let submitted = if preview == "--dry-run" { 0 } else { effect.failure_jobs };
        ensure!(self.count_failure_jobs().await? == before + submitted, "{context}");
        Ok(())
    }

    /// Ends the slow calls, and checks each job's state and refund.
    async fn finish(self, changed: &[(&str, JobState)]) -> Result<()> {
        self.provider.gate.close();
        let (mut expected, mut refunds) = (BTreeMap::new(), vec!["refunded"]);
        for (id, unchanged) in JOBS {
            let state = changed.iter().find(|(other, _)| *other == id).map_or(unchanged, |(_, state)| *state);
            let is_refunded = state == Cancelled && id != "cancelled" && !WITH_FAILURE_JOB.contains(&id);
            refunds.extend(is_refunded.then_some(id));
            expected.insert(id, (state, is_refunded || WITH_FAILURE_JOB.contains(&id)));
        }
        refunds.sort_unstable();
        let check = async || {
            let mut found = BTreeMap::new();
            for (id, _) in JOBS {
                let status = self.status(id).await?;
                ensure!(id != "recalling" || status.attempts >= 2, "its retry is still running");
                found.insert(id, (status.state, status.failure_job.is_some()));
            }
            ensure!(found == expected, "{found:?}");
            let refunded = sqlx::query_scalar(r#"SELECT payout FROM refunds ORDER BY payout COLLATE "C""#);
            let refunded: Vec<String> = refunded.fetch_all(self.database.pool()).await?;
            ensure!(json!(refunded) == json!(refunds), "{refunded:?}");
            Ok(())
        };
        eventually(TIMEOUT, check).await;
        Ok(self.worker.stop().await?)
    }
}

/// Runs a command on each job, or once if it has no placeholder. It must leave `changed` in `state`.
async fn check(command: &str, changed: &str, state: JobState) -> Result<()> {
    let scene = Scene::new().await?;
    let is_per_job = ["ID", "ROW", "TIMER"].iter().any(|placeholder| command.contains(placeholder));
    for (id, _) in &JOBS[..if is_per_job { JOBS.len() - 1 } else { 1 }] {
        scene.run(command, id).await?;
    }
    scene.finish(&changed.split_whitespace().map(|id| (id, state)).collect::<Vec<_>>()).await
}

macro_rules! commands {
    ($($name:ident: $command:literal, $changed:literal => $state:ident;)*) => {$(
        #[tokio::test]
        async fn $name() {
            check($command, $changed, $state).await.unwrap();
        }
    )*};
}

commands! {
    cancel_by_row: "jobs cancel ROW", "waiting blocked retrying" => Cancelled;
    cancel_by_id: "jobs cancel --consumer payouts --id ID", "waiting delayed blocked retrying" => Cancelled;
    cancel_by_key: "jobs cancel --consumer payouts --key ID", "waiting blocked blocker retrying" => Cancelled;
    cancel_all: "jobs cancel --consumer payouts", "waiting blocked blocker retrying" => Cancelled;
    cancel_timer: "timers cancel --consumer payouts --key ID", "delayed" => Cancelled;
    run_timer: "timers run TIMER", "delayed" => Applied;
    stop_by_row: "dlq cancel ROW", "recalling retrying" => Stopped;
    stop_all: "dlq cancel payouts", "recalling retrying blocker" => Stopped;
    drop_by_row: "dlq drop ROW", "waiting blocked retrying stopped failed refunding refunded" => Cancelled;
    drop_all_waits_for_the_call: "dlq drop payouts", "" => Cancelled;
    drop_rejected: "dlq drop payouts --reason rejected", "refunding refunded" => Cancelled;
    replay_by_row: "dlq replay ROW", "waiting retrying stopped failed" => Applied;
    replay_despite_failure_job: "dlq replay ROW --despite-failure-job", "waiting retrying stopped failed refunded" => Applied;
    replay_all: "dlq replay payouts", "blocked blocker retrying stopped failed" => Applied;
}
