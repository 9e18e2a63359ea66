//! A mail campaign on two worker processes. The provider is a mock that records its calls in the database.

use std::env;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use handstamp::{BoxError, Effects, Job, Json, Outbox, State, Worker, idempotent, reject};
use handstamp_tests::{ChildProcess, TestDatabase, eventually, reached};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgConnection, PgPool};
use tokio::process::Command;

use crate::runner::CliRunner;

/// The test runs itself as a worker, with a database's URL in this variable.
const WORKER_DATABASE: &str = "CAMPAIGN_WORKER_DATABASE";
const TEST: &str = "campaign::every_job_is_accounted_for_after_faults_and_a_cancellation";
/// Later numbers are password resets.
const MAILS: i32 = 5_000;
const STALLS: i64 = 5;
/// Outlasts a killed worker's leases and the crash isolation that follows.
const TIMEOUT: Duration = Duration::from_mins(2);

const TABLES: &str = "
    CREATE TABLE provider AS SELECT false AS is_down, 0::int8 AS stalled_process, 0::int8 AS stalls, false AS of_resets;
    CREATE TABLE calls (mail int4, is_repeat bool, is_accepted bool, is_stalled bool, at timestamptz DEFAULT now());
    CREATE TABLE rejection AS SELECT 150 AS from_mail;
    CREATE TABLE campaign (id int8, mail int4);
    CREATE TABLE reported (list text, id int8);
    CREATE TABLE sent (mail int4);
    CREATE TABLE invoices (number int4)";
/// The rejected mail is not fixed, because one that misses its permit goes behind the backlog.
const CALL: &str = "
    WITH stall AS (UPDATE provider SET stalls = stalls - 1
                   WHERE stalls > 0 AND stalled_process = $3 AND $1 NOT IN (SELECT mail FROM calls)
                     AND of_resets <> ($1 IN (SELECT mail FROM campaign)) RETURNING 1),
         rejected AS (DELETE FROM rejection WHERE from_mail <= $1 RETURNING 1)
    INSERT INTO calls (mail, is_repeat, is_accepted, is_stalled)
    SELECT $1, $2, NOT is_down, EXISTS (SELECT FROM stall) FROM provider
    RETURNING is_accepted, is_stalled, EXISTS (SELECT FROM rejected)";

#[idempotent(
    consumer = "mails", key = header("event_id"), effect = lease("20 seconds"), on_unknown = retry,
    timeout = "5 minutes", workers = 20, rate_limit = "50 per second", order = none
)]
async fn send_mail(
    Json(mail): Json<i32>,
    State(provider): State<PgPool>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    let (is_repeat, process) = (fx.call().may_have_acted, i64::from(std::process::id()));
    let (is_accepted, mut is_stalled, is_rejected): (bool, bool, bool) =
        sqlx::query_as(CALL).bind(mail).bind(is_repeat).bind(process).fetch_one(&provider).await?;
    while is_stalled {
        tokio::time::sleep(Duration::from_millis(100)).await;
        is_stalled =
            sqlx::query_scalar("SELECT stalled_process > 0 FROM provider").fetch_one(&provider).await?;
    }
    if !is_accepted {
        return Err("the provider is down".into());
    }
    if is_rejected {
        return Err(reject("no such address").into());
    }
    fx.execute("INSERT INTO sent VALUES ($1)", (mail,));
    Ok(())
}

#[idempotent(consumer = "invoices", key = header("event_id"))]
async fn invoice(Json(number): Json<i32>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO invoices VALUES ($1)").bind(number).execute(conn).await.map(drop)
}

async fn work(url: &str) -> Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::WARN).init();
    let provider = PgPoolOptions::new().max_connections(2).connect(url).await?;
    let worker = Worker::builder(PgPool::connect(url).await?).state(provider);
    Ok(worker.consume_enqueued::<send_mail>().consume_enqueued::<invoice>().run().await?)
}

struct Campaign {
    database: TestDatabase,
    /// The password resets so far. Each has an invoice with its number.
    resets: Range<i32>,
}

impl Campaign {
    fn start_worker(&self) -> Result<ChildProcess> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["--exact", TEST, "--nocapture"]).env(WORKER_DATABASE, self.database.url());
        Ok(ChildProcess::spawn_with_callback(command, |line| eprintln!("worker: {line}")))
    }

    async fn execute(&self, sql: &str) -> Result<()> {
        sqlx::raw_sql(AssertSqlSafe(sql.to_owned())).execute(self.database.pool()).await?;
        Ok(())
    }

    async fn count(&self, rows: &str) -> Result<i64> {
        let sql = AssertSqlSafe(format!("SELECT count(*) FROM {rows}"));
        Ok(sqlx::query_scalar(sql).fetch_one(self.database.pool()).await?)
    }

    async fn until_count(&self, rows: &str, count: i64) {
        eventually(TIMEOUT, async || reached(self.count(rows).await?, count).context(rows.to_owned())).await;
    }

    /// Waits for 100 more of the campaign's mails.
    async fn until_progress(&self) -> Result<()> {
        let sent = "sent JOIN campaign USING (mail)";
        let target = self.count(sent).await? + 100;
        eventually(TIMEOUT, async || reached(self.count(sent).await?.min(target), target)).await;
        Ok(())
    }

    async fn submit(&self) -> Result<()> {
        let mut transaction = self.database.pool().begin().await?;
        let jobs = (0..MAILS).map(|mail| Job::new::<send_mail>(&mail).key("newsletter"));
        Outbox::without_relay().submit_all(&mut transaction, jobs).await?;
        let ids =
            "INSERT INTO campaign SELECT id, convert_from(payload, 'UTF8')::int4 FROM handstamp.dead_letters";
        sqlx::query(ids).execute(&mut *transaction).await?;
        Ok(transaction.commit().await?)
    }

    async fn submit_others(&mut self, count: i32) -> Result<()> {
        let mut transaction = self.database.pool().begin().await?;
        let numbers = self.resets.end..self.resets.end + count;
        let jobs = numbers.flat_map(|number| [Job::new::<send_mail>(&number), Job::new::<invoice>(&number)]);
        Outbox::without_relay().submit_all(&mut transaction, jobs).await?;
        self.resets.end += count;
        Ok(transaction.commit().await?)
    }

    /// Checks that a new password reset and a new invoice start ahead of the campaign's backlog.
    async fn check_others_start(&mut self) -> Result<()> {
        let number = self.resets.end;
        self.submit_others(1).await?;
        let before = self.count("calls").await?;
        self.until_count(&format!("(SELECT FROM calls WHERE mail = {number} LIMIT 1) AS first"), 1).await;
        self.until_count(&format!("invoices WHERE number = {number}"), 1).await;
        let calls = self.count("calls").await? - before;
        ensure!(calls < 500, "other jobs waited for {calls} calls");
        Ok(())
    }

    /// Makes the provider accept a few of this worker's calls without answering: password resets, or the campaign's.
    async fn stall(&mut self, worker: &ChildProcess, of_resets: bool) -> Result<()> {
        let process = worker.id();
        let arm = format!("stalled_process = {process}, stalls = {STALLS}, of_resets = {of_resets}");
        self.execute(&format!("UPDATE provider SET {arm}")).await?;
        self.submit_others(100).await?;
        self.until_count("provider WHERE stalls = 0", 1).await;
        Ok(())
    }

    async fn outage(&mut self) -> Result<()> {
        self.execute("UPDATE provider SET is_down = true").await?;
        // Each process settles at about 12 calls in this window. The rate limit allows 500.
        eventually(Duration::from_secs(90), async || {
            let earlier = self.count("calls WHERE NOT is_accepted AND at < now() - interval '10 s'").await?;
            let recent = self.count("calls WHERE at >= now() - interval '10 s'").await?;
            ensure!(earlier > 0 && recent <= 40, "the failing provider got {recent} calls in 10 s");
            Ok(())
        })
        .await;
        self.check_others_start().await?;
        self.execute("UPDATE provider SET is_down = false").await
    }

    /// Cancels the campaign while some of its calls run and password resets wait.
    async fn cancel(&mut self, worker: &ChildProcess) -> Result<()> {
        let cli = CliRunner::on(&self.database.url());
        ensure!(
            cli.run(["jobs", "list", "mails", "--key", "newsletter"]).await.done().contains("newsletter")
        );
        self.stall(worker, false).await?;
        let report = cli
            .json(["jobs", "cancel", "--consumer", "mails", "--key", "newsletter", "--yes", "--json"])
            .await;
        for list in ["jobs", "running", "may_have_acted"] {
            let ids: Vec<i64> = serde_json::from_value(report[list].clone()).context(list)?;
            let insert = sqlx::query("INSERT INTO reported SELECT $1, unnest($2::int8[])");
            insert.bind(list).bind(ids).execute(self.database.pool()).await?;
        }
        let skipped =
            "calls JOIN campaign USING (mail) JOIN reported USING (id) WHERE is_stalled AND list = 'running'";
        assert_eq!(self.count(skipped).await?, STALLS, "{report}");
        ensure!(self.count("reported WHERE list = 'jobs'").await? > 0, "{report}");
        ensure!(self.count("reported WHERE list = 'may_have_acted'").await? >= STALLS, "{report}");
        let missed =
            "handstamp.dead_letters JOIN campaign USING (id) WHERE closed_at IS NULL AND reason <> 'rejected'
                      AND id NOT IN (SELECT id FROM reported WHERE list = 'running')";
        assert_eq!(self.count(missed).await?, 0, "jobs were neither cancelled nor reported as running");
        self.execute("UPDATE provider SET stalled_process = 0").await
    }

    async fn audit(&self) -> Result<()> {
        let pool = self.database.pool();
        let outcomes = "
            SELECT mail FROM sent
            UNION ALL SELECT mail FROM reported LEFT JOIN campaign USING (id) WHERE list = 'jobs'
            UNION ALL SELECT mail FROM handstamp.dead_letters JOIN campaign USING (id)
                      WHERE reason = 'rejected' AND closed_at IS NULL
            ORDER BY 1";
        let mails: Vec<i32> = sqlx::query_scalar(outcomes).fetch_all(pool).await?;
        assert_eq!(mails, (0..self.resets.end).collect::<Vec<_>>(), "each mail has one outcome");
        let invoices: Vec<i32> =
            sqlx::query_scalar("SELECT number FROM invoices ORDER BY 1").fetch_all(pool).await?;
        assert_eq!(invoices, self.resets.clone().collect::<Vec<_>>());
        for (violation, rows) in [
            ("sent without a call", "sent WHERE mail NOT IN (SELECT mail FROM calls WHERE is_accepted)"),
            (
                "repeated without `may_have_acted`",
                "calls a JOIN calls b USING (mail) WHERE a.is_accepted AND b.at > a.at AND NOT b.is_repeat",
            ),
            (
                "delivered, but cancelled without a warning",
                "calls JOIN campaign USING (mail) JOIN reported USING (id) WHERE is_accepted AND list = 'jobs'
                 AND id NOT IN (SELECT id FROM reported WHERE list = 'may_have_acted')",
            ),
            ("paused", "handstamp.audit WHERE action = 'consumers pause'"),
        ] {
            assert_eq!(self.count(rows).await?, 0, "{violation}");
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_job_is_accounted_for_after_faults_and_a_cancellation() -> Result<()> {
    if let Ok(url) = env::var(WORKER_DATABASE) {
        return Box::pin(work(&url)).await;
    }
    let mut campaign = Campaign { database: TestDatabase::with_inbox().await, resets: MAILS..MAILS };
    campaign.execute(TABLES).await?;
    let mut workers = [campaign.start_worker()?, campaign.start_worker()?];
    campaign.until_count("handstamp.consumers WHERE name = 'invoices' OR NOT orders_jobs", 2).await;
    campaign.submit().await?;

    campaign.until_count("handstamp.dead_letters WHERE reason = 'rejected'", 1).await;
    campaign.until_progress().await?;
    campaign.check_others_start().await?;

    campaign.outage().await?;
    campaign.until_progress().await?;

    for (worker, of_resets) in workers.iter_mut().zip([false, true]) {
        campaign.stall(worker, of_resets).await?;
        worker.kill_running().await?;
        *worker = campaign.start_worker()?;
        campaign.check_others_start().await?;
    }
    // Other jobs also start once the interrupted calls are being repeated. The campaign's wait behind its backlog.
    campaign.until_count("(SELECT FROM calls WHERE is_repeat LIMIT 1) AS first", 1).await;
    campaign.check_others_start().await?;
    campaign.until_count("calls JOIN sent USING (mail) WHERE is_stalled", STALLS).await;

    campaign.cancel(&workers[0]).await?;
    campaign.check_others_start().await?;
    campaign.until_count("handstamp.dead_letters WHERE closed_at IS NULL", 1).await;
    for worker in &mut workers {
        worker.kill_running().await?;
    }
    campaign.audit().await
}
