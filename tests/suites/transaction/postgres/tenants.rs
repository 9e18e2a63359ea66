//! A tenant's limits hold across processes and kills, and its backlog delays no other tenant.

use std::env;
use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Effects, Job, Json, Limits, Message, State, Worker, idempotent, not_sent};
use handstamp_tests::{ChildProcess, Running};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};

use super::both::timers::OUTBOX;
use super::both::{number, until_count};
use super::{execute, new_database};
use crate::database::{Database, direct};

/// Makes the test act as a worker. Holds the database's name, the [`Provider`]'s behaviour and the limits, as JSON.
const WORKER: &str = "TENANTS_WORKER";
const TEST: &str = "postgres::tenants::a_hundred_thousand_jobs_delay_no_other_tenant";

#[derive(Clone)]
struct Provider {
    pool: PgPool,
    /// How many milliseconds the large tenant's calls take, or `None` if they fail.
    large_takes: Option<u64>,
}

#[idempotent(
    consumer = "charges", key = job_id, tenant = header("tenant"), effect = lease("2 minutes"), on_unknown = retry,
    timeout = "5 minutes"
)]
async fn charge(
    message: Message,
    Json(n): Json<i32>,
    State(provider): State<Provider>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    let tenant = String::from_utf8(message.headers().get_all("tenant").flatten().next().unwrap().to_vec())?;
    let start = sqlx::query_scalar("INSERT INTO calls (tenant, n, process) VALUES ($1, $2, $3) RETURNING id");
    let call: i32 =
        start.bind(&tenant).bind(n).bind(i64::from(std::process::id())).fetch_one(&provider.pool).await?;
    if tenant == "large" {
        tokio::time::sleep(Duration::from_millis(
            provider.large_takes.ok_or(not_sent("the server is down"))?,
        ))
        .await;
    }
    sqlx::query("UPDATE calls SET ended = clock_timestamp() WHERE id = $1")
        .bind(call)
        .execute(&provider.pool)
        .await?;
    fx.execute("INSERT INTO charged (tenant, n) VALUES ($1, $2)", (tenant, n));
    Ok(())
}

fn worker(database: &str, large_takes: Option<u64>, limits: Limits) -> Running {
    let pool = || PgPoolOptions::new().max_connections(4).connect_lazy_with(direct().database(database));
    let worker = Worker::builder(pool()).state(Provider { pool: pool(), large_takes });
    Running::start(worker.limits_for::<charge>(limits).consume_enqueued::<charge>())
}

struct Shop {
    database: Database<Postgres>,
    processes: Vec<ChildProcess>,
    settings: String,
    small_jobs: i32,
}

impl Shop {
    async fn new() -> Self {
        let database = new_database().await;
        register::<charge>(&database.pool).await.unwrap();
        let tables = "
            CREATE TABLE calls (id serial, tenant text, n int4, process int8, started timestamptz DEFAULT clock_timestamp(), ended timestamptz);
            CREATE TABLE charged (id serial, tenant text, n int4, UNIQUE (tenant, n));
            CREATE TABLE submitted (n int4, at timestamptz DEFAULT clock_timestamp())";
        execute(&database, tables).await;
        Self { database, processes: Vec::new(), settings: String::new(), small_jobs: 0 }
    }

    async fn submit(&self, jobs: impl IntoIterator<Item = Job>) {
        let mut transaction = self.database.pool.begin().await.unwrap();
        OUTBOX.submit_all(&mut transaction, jobs).await.unwrap();
        transaction.commit().await.unwrap();
    }

    fn start_process(&mut self) {
        let mut command = tokio::process::Command::new(env::current_exe().unwrap());
        command.args(["--exact", TEST, "--nocapture"]).env(WORKER, &self.settings);
        self.processes.push(ChildProcess::spawn(command));
    }

    /// Kills the processes, ends their leases, and starts two with other settings.
    async fn deploy(&mut self, large_takes: Option<u64>, limits: &str) {
        for mut process in self.processes.drain(..) {
            process.kill().await;
        }
        let expire = "UPDATE {dead_letters} SET replay_at = now(), taken = 0 WHERE taken > 0;
                      UPDATE {leases} SET locked_until = NULL; DELETE FROM calls";
        execute(&self.database, expire).await;
        self.settings = serde_json::to_string(&(self.database.name(), large_takes, limits)).unwrap();
        self.start_process();
        self.start_process();
    }

    async fn until_large_calls(&self, calls: i64) {
        until_count(
            &self.database,
            &format!("(SELECT FROM calls WHERE tenant = 'large' LIMIT {calls}) AS c"),
            calls,
        )
        .await;
    }

    /// Submits five jobs in turn. A busy machine can delay one, so this checks their median wait.
    async fn assert_small_jobs_start_soon(&mut self) {
        for _ in 0..5 {
            self.small_jobs += 1;
            let n = self.small_jobs;
            let submit = format!(
                "INSERT INTO submitted VALUES ({n}); SELECT handstamp.submit('charges', '{n}', headers => jsonb_build_object('tenant', 'small-{n}'))"
            );
            execute(&self.database, &submit).await;
            until_count(&self.database, "charged WHERE tenant <> 'large'", n.into()).await;
        }
        let median = "SELECT (extract(epoch FROM percentile_disc(0.5) WITHIN GROUP (ORDER BY started - at)) * 1000)::int8
                      FROM calls JOIN submitted USING (n) WHERE tenant <> 'large'";
        let waited = number(&self.database, median).await;
        println!("{}: {waited} ms", self.settings);
        assert!(waited < 2_000, "{waited} ms with {}", self.settings);
    }

    /// Returns the shortest time in which the large tenant started `calls` more calls, in milliseconds.
    async fn shortest_span(&self, calls: u32) -> i64 {
        let spans = format!(
            "SELECT (extract(epoch FROM min(span)) * 1000)::int8
             FROM (SELECT started - lag(started, {calls}) OVER (ORDER BY started) AS span FROM calls WHERE tenant = 'large') AS spans"
        );
        number(&self.database, &spans).await
    }

    /// Kills the process that made the large tenant's last call, and starts another.
    async fn replace_busy_process(&mut self) {
        let busy = number(
            &self.database,
            "SELECT process FROM calls WHERE tenant = 'large' ORDER BY id DESC LIMIT 1",
        )
        .await;
        let index = self.processes.iter().position(|process| i64::from(process.id()) == busy).unwrap();
        self.processes.remove(index).kill().await;
        self.start_process();
    }
}

#[tokio::test]
async fn a_hundred_thousand_jobs_delay_no_other_tenant() {
    if let Ok(settings) = env::var(WORKER) {
        let (database, large_takes, limits): (String, _, String) = serde_json::from_str(&settings).unwrap();
        let _worker = worker(&database, large_takes, serde_json::from_str(&limits).unwrap());
        return tokio::time::sleep(Duration::from_mins(5)).await;
    }
    let mut shop = Shop::new().await;
    shop.submit((0..100_000).map(|n| Job::new::<charge>(&n).tenant("large").key((n / 2).to_string()))).await;

    shop.deploy(Some(200_000), r#"{"workers": 4}"#).await;
    shop.until_large_calls(6).await;
    shop.assert_small_jobs_start_soon().await;
    assert_eq!(number(&shop.database, "SELECT count(*) FROM calls WHERE tenant = 'large'").await, 6);

    // The calls are long, so that a busy machine's delay between two stays below a tenth.
    shop.deploy(Some(5_000), r#"{"workers": 8, "per_tenant": {"running": 3}}"#).await;
    shop.until_large_calls(3).await;
    shop.assert_small_jobs_start_soon().await;
    shop.until_large_calls(12).await;
    let (cycle, beyond) = (shop.shortest_span(3).await, shop.shortest_span(2).await);
    assert!((5_000..5_556).contains(&cycle) && beyond < 5_000, "{cycle} and {beyond} ms");

    shop.deploy(Some(0), r#"{"workers": 8, "per_tenant": {"rate_limit": "8 per 4 seconds"}}"#).await;
    shop.until_large_calls(2).await;
    shop.assert_small_jobs_start_soon().await;
    shop.replace_busy_process().await;
    shop.until_large_calls(14).await;
    // A busy machine can delay one start after its permit, which then shares a period with one more.
    let (period, five) = (shop.shortest_span(9).await, shop.shortest_span(5).await);
    assert!(period >= 4_000 && five <= 2_777, "{period} and {five} ms");
    let writes = "SELECT count(DISTINCT xmin::text) FROM {dead_letters} WHERE id > 200";
    assert_eq!(number(&shop.database, writes).await, 1, "a waiting row was rewritten");

    shop.deploy(None, r#"{"workers": 4}"#).await;
    shop.until_large_calls(30).await;
    shop.assert_small_jobs_start_soon().await;

    let overtakers = "SELECT count(*) FROM charged second WHERE tenant = 'large' AND n % 2 = 1
                        AND NOT EXISTS (SELECT FROM charged WHERE tenant = 'large' AND n = second.n - 1 AND id < second.id)";
    assert_eq!(number(&shop.database, overtakers).await, 0);
    assert!(
        number(&shop.database, "SELECT count(*) FROM charged WHERE tenant = 'large' AND n % 2 = 1").await > 0
    );
    for mut process in shop.processes {
        process.kill().await;
    }
}

#[tokio::test]
async fn a_tenants_rate_combines_with_the_consumers() {
    let shop = Shop::new().await;
    let jobs = |tenant: &'static str| (0..40).map(move |n| Job::new::<charge>(&n).tenant(tenant));
    shop.submit(["large", "b", "c", "d"].into_iter().flat_map(jobs)).await;
    let limits = Limits::default().workers(8).rate_limit("10 per second").tenant_rate_limit("3 per second");
    let workers = [(); 2].map(|()| worker(shop.database.name(), Some(0), limits.clone()));
    shop.until_large_calls(7).await;
    for worker in workers {
        worker.stop().await.unwrap();
    }
    // Each check allows for one start that a busy machine has delayed.
    assert!(shop.shortest_span(4).await >= 1_000);
    execute(&shop.database, "UPDATE calls SET tenant = 'large'").await;
    assert!(shop.shortest_span(11).await >= 1_000);
    assert_eq!(number(&shop.database, "SELECT count(*) FROM {dead_letters} WHERE attempts > 0").await, 0);
}

#[tokio::test]
async fn sql_and_rust_give_a_tenant_the_same_turn_and_old_permits_are_pruned() {
    let shop = Shop::new().await;
    let job = Job::new::<charge>(&1).tenant("café");
    shop.submit([job.clone()]).await;
    shop.submit([job.clone().key("k"), job.clone()]).await;
    let mut connection = shop.database.pool.acquire().await.unwrap();
    OUTBOX.schedule(&mut *connection, handstamp::Timer::after(Duration::from_hours(1), job)).await.unwrap();
    let submit = "SELECT handstamp.submit('charges', '1', key => 'k', headers => jsonb_build_object('tenant', 'café'), run_at => at)
                  FROM (VALUES (NULL), (now() + interval '1 hour')) AS times (at)";
    execute(&shop.database, submit).await;
    for (rows, expected) in [
        ("{dead_letters} WHERE tenant = convert_to('café', 'UTF8') AND turn < -1", 4),
        ("{timers} WHERE turn > 0", 2),
    ] {
        assert_eq!(
            number(
                &shop.database,
                &format!("SELECT max(n) FROM (SELECT count(*) AS n FROM {rows} GROUP BY turn) AS turns")
            )
            .await,
            expected
        );
    }

    let permits = "INSERT INTO {versions} (consumer, entity, version)
                   SELECT id, set_byte('ab', 0, kind), 1 FROM {consumers}, generate_series(0, 3) AS kind";
    execute(&shop.database, permits).await;
    let worker = worker(shop.database.name(), Some(0), Limits::default().tenant_rate_limit("1 per hour"));
    until_count(&shop.database, "charged", 1).await;
    worker.stop().await.unwrap();
    assert_eq!(
        number(&shop.database, "SELECT sum(get_byte(entity, 0)) FROM {versions} WHERE version = 1").await,
        1
    );
    assert_eq!(number(&shop.database, "SELECT count(*) FROM {versions}").await, 4);
}
