//! Runs the payouts example as two processes under random kills, and audits it against the provider's ledger.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use handstamp_inbox::calls::Verdict;
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::{ChildProcess, TestDatabase, eventually, reached};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

/// Covers the 30 seconds for which a killed process keeps its leases.
const MAX_STALL: Duration = Duration::from_mins(2);
/// Records every write of a state, so that a second ending cannot hide the first.
const RECORD_ENDINGS: &str = "
    CREATE TABLE endings (id text, state text);
    CREATE FUNCTION record_ending() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO endings VALUES (NEW.id, NEW.state); RETURN NULL; END';
    CREATE TRIGGER record_ending AFTER UPDATE ON payouts FOR EACH ROW EXECUTE FUNCTION record_ending()";

fn random_below(limit: u8) -> u8 {
    Uuid::now_v7().as_bytes()[15] % limit
}

#[derive(Default)]
struct Ledger {
    calls: usize,
    /// A payout's id for each transfer of money.
    transfers: Vec<String>,
    /// The number of calls with each idempotency key.
    keys: BTreeMap<String, usize>,
}

/// A provider that deduplicates by key. A payout's id selects its answer.
struct Provider {
    address: String,
    ledger: watch::Receiver<Ledger>,
}

impl Provider {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let (sender, ledger) = watch::channel(Ledger::default());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Self::answer(stream, sender.clone()));
            }
        });
        Self { address, ledger }
    }

    /// Fails if the caller is killed.
    async fn answer(mut stream: TcpStream, ledger: watch::Sender<Ledger>) -> anyhow::Result<()> {
        let mut line = String::new();
        BufReader::new(&mut stream).read_line(&mut line).await?;
        let payout: Value = serde_json::from_str(&line)?;
        let id = payout["id"].as_str().context("no id")?;
        let kind = id.split_once('-').map_or(id, |(kind, _)| kind);
        let (key, mut calls) = (payout["idempotency_key"].as_str().context("no key")?, 0);
        ledger.send_modify(|ledger| {
            ledger.calls += 1;
            calls = *ledger.keys.entry(key.to_owned()).and_modify(|calls| *calls += 1).or_insert(1);
            if calls == 1 && !matches!(kind, "declined" | "busy" | "dropped") {
                ledger.transfers.push(id.to_owned());
            }
        });
        // The latency spreads the kills over the phases of a call.
        sleep(Duration::from_millis(random_below(30).into())).await;
        match (kind, calls) {
            ("lost", 1) | ("silent", ..=3) | ("dropped", _) => {}
            ("hanging", 1) => stream.read_to_string(&mut line).await.map(drop)?,
            ("declined" | "busy", _) => stream.write_all(kind.as_bytes()).await?,
            _ => stream.write_all(b"paid").await?,
        }
        Ok(())
    }

    async fn wait_for(&self, condition: impl FnMut(&Ledger) -> bool) {
        let mut ledger = self.ledger.clone();
        drop(timeout(MAX_STALL, ledger.wait_for(condition)).await.expect("more calls").expect("a provider"));
    }
}

struct Service {
    process: ChildProcess,
    address: String,
}

impl Service {
    async fn start(database: &TestDatabase, provider: &Provider) -> Self {
        let mut command = super::command("payouts", database);
        command.env("PROVIDER", &provider.address).env("LISTEN", "127.0.0.1:0");
        let process = ChildProcess::spawn(command);
        process.wait_for_line("listening on ", MAX_STALL).await;
        let output = process.output();
        let address = output.lines().find_map(|line| line.strip_prefix("listening on ")).expect("an address");
        Self { process, address: address.to_owned() }
    }

    /// Retries after a 500, because a slow process may serve requests before it has registered its consumers.
    async fn request(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        let request = format!(
            "{method} {path} HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        eventually(MAX_STALL, async || {
            let stream = TcpStream::connect(self.address.as_str()).await;
            let mut stream =
                stream.unwrap_or_else(|error| panic!("{error}; {}", self.process.describe_output()));
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
            let status: u16 = head.split(' ').nth(1).context("no status")?.parse()?;
            ensure!(status != 500, "{method} {path} failed; {}", self.process.describe_output());
            Ok((status, serde_json::from_str::<Value>(body).unwrap_or_default()))
        })
        .await
    }

    async fn start_run(&self, run: &str, ids: &[&str]) {
        let payouts: Value = ids
            .iter()
            .map(
                |id| json!({ "id": id, "cents": 500, "delay_seconds": (*id == "delayed").then_some(86_400) }),
            )
            .collect();
        assert_eq!(self.request("PUT", &format!("/runs/{run}"), &payouts.to_string()).await.0, 201);
    }

    async fn payout(&self, id: &str) -> Value {
        self.request("GET", &format!("/payouts/{id}"), "").await.1
    }

    async fn cancel(&self, id: &str) -> bool {
        let (status, _) = self.request("DELETE", &format!("/payouts/{id}"), "").await;
        std::assert_matches!(status, 204 | 409, "cancelling {id} returned {status}");
        status == 204
    }
}

#[tokio::test]
async fn each_payout_ends_once_under_random_kills() {
    let (database, provider) = (TestDatabase::with_inbox().await, Provider::start().await);
    let mut services =
        [Service::start(&database, &provider).await, Service::start(&database, &provider).await];
    sqlx::raw_sql(RECORD_ENDINGS).execute(database.pool()).await.unwrap();
    force_each_ending(&services[0]).await;

    // One kill is certain to come between a transfer and its answer.
    services[0].start_run("interrupted", &["hanging"]).await;
    provider.wait_for(|ledger| ledger.transfers.iter().any(|id| id == "hanging")).await;
    assert!(!services[1].cancel("hanging").await);
    for service in &mut services {
        service.process.kill_running().await.unwrap();
        *service = Service::start(&database, &provider).await;
    }

    let mut cancelled = vec!["delayed".to_owned()];
    for run in 0..6 {
        services.swap(0, random_below(2).into());
        let [victim, survivor] = &mut services;
        let kinds = [
            "paid", "declined", "silent", "lost", "paid", "busy", "paid", "paid", "dropped", "lost", "paid",
            "busy",
        ];
        let ids: Vec<_> =
            kinds.iter().enumerate().map(|(index, kind)| format!("{kind}-{run}-{index}")).collect();
        // Nine payouts are never cancelled, so these calls are certain.
        let calls = provider.ledger.borrow().calls + usize::from(random_below(10));
        victim.start_run(&run.to_string(), &ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let kill = async {
            provider.wait_for(|ledger| ledger.calls >= calls).await;
            victim.process.kill_running().await.unwrap();
        };
        let cancel = async {
            for id in &ids[9..] {
                if survivor.cancel(id).await {
                    cancelled.push(id.clone());
                }
            }
        };
        tokio::join!(kill, cancel);
        *victim = Service::start(&database, &provider).await;
    }

    // Once no job can run, no second ending can follow the audit.
    let runnable = "SELECT count(*) FROM handstamp.unfinished_jobs WHERE state <> 'failed' OR may_have_acted";
    eventually(MAX_STALL, async || {
        // The leases take long to expire, and frequent polls would waste CPU time.
        sleep(Duration::from_millis(100)).await;
        settle_doubts(&database, &provider).await;
        reached(sqlx::query_scalar(runnable).fetch_one(database.pool()).await?, 0_i64)
    })
    .await;
    assert_eq!(services[0].payout("hanging").await["state"], "paid");
    audit(&database, &provider, &services[1], &cancelled).await;
}

/// Acts as an operator, who looks each payout in doubt up at the provider.
async fn settle_doubts(database: &TestDatabase, provider: &Provider) {
    let select =
        "SELECT id, row_number FROM handstamp.unfinished_jobs WHERE state = 'failed' AND may_have_acted";
    let doubts: Vec<(String, i64)> =
        sqlx::query_as(select).fetch_all(database.pool()).await.expect("list the payouts in doubt");
    for (id, row) in doubts {
        let selection = Selection { letters: vec![row], ..Selection::default() };
        assert!(replays::drop_letters(database.pool(), &selection).await.is_err(), "{id} needs a verdict");
        if provider.ledger.borrow().transfers.contains(&id) {
            replays::request(database.pool(), &selection).await.expect("replay the payout");
        } else {
            replays::drop_with_verdict(database.pool(), &selection, Some(Verdict::NotActed))
                .await
                .expect("drop the payout");
        }
    }
}

/// Runs before the kills, which can put any call in doubt.
async fn force_each_ending(service: &Service) {
    let endings = [
        ("paid", "paid"),
        ("declined", "failed"),
        ("busy", "failed"),
        ("lost", "paid"),
        ("delayed", "cancelled"),
    ];
    service.start_run("undisturbed", &endings.map(|(id, _)| id)).await;
    assert_eq!(service.payout("delayed").await["job"]["state"], "waiting");
    assert!(service.cancel("delayed").await);
    for (id, ending) in endings {
        let payout = eventually(MAX_STALL, async || {
            let payout = service.payout(id).await;
            ensure!(payout["state"] != "pending", "{id} is {payout}");
            Ok(payout)
        })
        .await;
        assert_eq!(payout["state"], ending, "{id} is {payout}");
        assert!(!payout.to_string().contains("the provider"), "{id} shows its error: {payout}");
        assert!(!service.cancel(id).await, "{id} was cancelled after its end");
    }
}

async fn audit(database: &TestDatabase, provider: &Provider, service: &Service, cancelled: &[String]) {
    let select = "SELECT id, run, ARRAY(SELECT state FROM endings WHERE id = payouts.id) FROM payouts";
    let payouts: Vec<(String, String, Vec<String>)> =
        sqlx::query_as(select).fetch_all(database.pool()).await.expect("the payouts");
    let mut runs = BTreeMap::<&String, BTreeMap<&String, usize>>::new();
    for (id, run, endings) in &payouts {
        let payout = service.payout(id).await;
        let [ending] = &endings[..] else { panic!("{id} ended as {endings:?}: {payout}") };
        let transfers = provider.ledger.borrow().transfers.iter().filter(|paid| *paid == id).count();
        let job_state = match (ending.as_str(), transfers) {
            ("paid", 1) => "applied",
            ("failed", 0) => "failed",
            ("cancelled", 0) => "cancelled",
            _ => panic!("{id} has {transfers} transfers: {payout}"),
        };
        assert_eq!(payout["job"]["state"], job_state, "{id} is {payout}");
        let is_unpayable = ["declined", "busy", "dropped"].iter().any(|kind| id.starts_with(kind));
        assert_eq!(ending != "paid", is_unpayable || cancelled.contains(id), "{id} is {payout}");
        *runs.entry(run).or_default().entry(ending).or_default() += 1;
    }
    for (run, counts) in runs {
        let parts: Vec<_> = counts.iter().map(|(ending, count)| format!("{count} {ending}")).collect();
        let (_, shown) = service.request("GET", &format!("/runs/{run}"), "").await;
        assert_eq!(shown["summary"], parts.join(", "), "run {run}");
    }
}
