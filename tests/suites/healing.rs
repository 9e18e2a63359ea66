//! A soak on default options: bad runs, declines, an outage, a bad deploy and its fix, with no operator.
//!
//! Each worker is a copy of this program. A build differs from another by its last bytes.

#![allow(clippy::unwrap_used, reason = "a test that panics has failed")]

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{env, fs};

use handstamp::{BoxError, Json, Kafka, Worker, idempotent, reject};
use handstamp_tests::{Record, TestDatabase, TestTopic, eventually, kafka_brokers, reached};
use serde::{Deserialize, Deserializer, de};
use sqlx::{PgConnection, PgPool};
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const PATIENCE: Duration = Duration::from_mins(5);

fn is_bad_build() -> bool {
    env::current_exe().unwrap().ends_with("bad")
}

#[derive(Deserialize)]
struct Payment {
    number: i64,
    customer: i64,
    #[serde(deserialize_with = "known_kind")]
    kind: String,
}

fn known_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let kind = String::deserialize(deserializer)?;
    if kind == "new" && is_bad_build() { Err(de::Error::custom("unknown kind")) } else { Ok(kind) }
}

#[idempotent(consumer = "payments", key = header("event_id"))]
async fn pay(Json(payment): Json<Payment>, conn: &mut PgConnection) -> Result<(), BoxError> {
    let is_broken = sqlx::query_scalar("SELECT EXISTS (SELECT FROM broken WHERE kind IN ($1, 'all'))");
    if is_broken.bind(&payment.kind).fetch_one(&mut *conn).await? {
        return Err("503 Service Unavailable".into());
    }
    match &*payment.kind {
        "declined" => return Err(reject("declined").into()),
        "fatal" if is_bad_build() => std::process::exit(9),
        _ => {}
    }
    let insert = sqlx::query("INSERT INTO paid (number, customer) VALUES ($1, $2)");
    Ok(insert.bind(payment.number).bind(payment.customer).execute(conn).await.map(drop)?)
}

/// Works until its input ends.
async fn work(url: &str, topic: &str, instance: &str) -> Result<(), BoxError> {
    let kafka = Kafka::new(kafka_brokers()).group_instance_id(instance);
    let worker =
        Worker::builder(PgPool::connect(url).await?).kafka(kafka).group_prefix(topic).consume::<pay>(topic);
    let input_ended = async { drop(tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await) };
    Ok(worker.with_graceful_shutdown(input_ended).run().await?)
}

/// A worker that is restarted whenever it exits.
struct Replica(oneshot::Sender<()>, JoinHandle<()>);

struct Shop {
    database: TestDatabase,
    topic: TestTopic,
    sent: i64,
    payable: i64,
    crashes: Arc<AtomicUsize>,
}

impl Shop {
    fn start(&self, build: &Path, instance: &str) -> Replica {
        let (mut command, crashes, (stop, mut stopped)) =
            (Command::new(build), Arc::clone(&self.crashes), oneshot::channel());
        command
            .args(["work", &self.database.url(), self.topic.name(), instance])
            .stdin(Stdio::piped())
            .kill_on_drop(true);
        let supervisor = async move {
            loop {
                let mut child = command.spawn().unwrap();
                let input = child.stdin.take();
                tokio::select! {
                    _ = child.wait() => crashes.fetch_add(1, Relaxed),
                    _ = &mut stopped => {
                        drop(input);
                        return assert!(child.wait().await.unwrap().success());
                    }
                };
            }
        };
        Replica(stop, tokio::spawn(supervisor))
    }

    /// Replaces one worker after the other.
    async fn deploy(&self, build: &Path, fleet: Vec<Replica>) -> Vec<Replica> {
        let mut new = Vec::new();
        for (Replica(stop, supervisor), instance) in fleet.into_iter().zip(["a", "b"]) {
            drop(stop);
            supervisor.await.unwrap();
            new.push(self.start(build, instance));
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
        new
    }

    async fn send(&mut self, kind: &str, customers: impl IntoIterator<Item = i64>) {
        let mut records = Vec::new();
        for customer in customers {
            (self.sent, self.payable) = (self.sent + 1, self.payable + i64::from(kind != "declined"));
            let payment = serde_json::json!({ "number": self.sent, "customer": customer, "kind": kind });
            records.push(
                Record::new(&*payment.to_string())
                    .key(&*customer.to_string())
                    .header("event_id", &*self.sent.to_string()),
            );
        }
        self.topic.produce_all(records).await;
    }

    async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(self.database.pool()).await.unwrap();
    }

    async fn count(&self, rows: &str) -> i64 {
        let count = sqlx::AssertSqlSafe(format!("SELECT count(*) FROM {rows}"));
        sqlx::query_scalar(count).fetch_one(self.database.pool()).await.unwrap()
    }

    async fn until(&self, step: &str, rows: &str, count: i64) {
        let started = Instant::now();
        eventually(PATIENCE, async || reached(self.count(rows).await, count)).await;
        println!("{step}: {:.0?}", started.elapsed());
    }
}

async fn soak(good: &Path, bad: &Path) {
    let (database, topic) = (TestDatabase::with_inbox().await, TestTopic::create(2).await);
    let mut shop = Shop { database, topic, sent: 0, payable: 0, crashes: Arc::default() };
    shop.execute("CREATE TABLE broken AS SELECT 'exotic' AS kind").await;
    shop.execute("CREATE TABLE paid (id bigserial, number int8, customer int8)").await;
    let fleet = vec![shop.start(good, "a"), shop.start(good, "b")];

    shop.send("exotic", 0..24).await;
    shop.send("declined", [50; 600]).await;
    shop.send("card", 0..100).await;
    shop.until("good payments behind a bad run and a stolen card", "paid", 76).await;
    shop.execute("UPDATE broken SET kind = 'all'").await;
    for second in 0..45 {
        shop.send("card", (0..4).map(|number| (second * 4 + number) % 100)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    shop.execute("DELETE FROM broken").await;
    shop.until("everything after an outage", "paid", shop.payable).await;

    let fleet = shop.deploy(bad, fleet).await;
    shop.send("new", (0..400).map(|number| number % 40)).await;
    shop.send("fatal", [60, 61]).await;
    shop.send("card", 0..100).await;
    shop.until("good payments beside a bad deploy", "paid", shop.payable - 400 - 4 - 40).await;
    let crashes = shop.crashes.load(Relaxed);
    let fleet = shop.deploy(bad, fleet).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(
        shop.count("handstamp.dead_letters WHERE reason = 'crashed' AND replays = 0").await,
        2,
        "a restart is no deploy"
    );
    let _fleet = shop.deploy(good, fleet).await;
    shop.until("everything after the fix", "paid", shop.payable).await;

    assert_eq!(shop.crashes.load(Relaxed), crashes);
    assert_eq!(
        shop.count("paid a JOIN paid b ON a.customer = b.customer AND a.id < b.id AND a.number >= b.number")
            .await,
        0
    );
    assert_eq!(shop.count("handstamp.dead_letters WHERE closed_at IS NULL").await, 600);
    assert_eq!(shop.count("handstamp.dead_letters WHERE reason = 'rejected'").await, 600);
    println!("{} payments applied once and in order, through {crashes} crashes", shop.payable);
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    if let [_, "work", url, topic, instance] =
        env::args().collect::<Vec<_>>().iter().map(String::as_str).collect::<Vec<_>>()[..]
    {
        return work(url, topic, instance).await;
    }
    let folder = tempfile::tempdir()?;
    let [good, bad] = ["good", "bad"].map(|name| -> PathBuf {
        let (own, path) = (env::current_exe().unwrap(), folder.path().join(name));
        fs::copy(&own, &path).unwrap();
        fs::write(&path, [fs::read(own).unwrap(), name.into()].concat()).unwrap();
        path
    });
    soak(&good, &bad).await;
    Ok(())
}
