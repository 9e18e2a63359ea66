//! The order service in `examples/service`, as a process.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use futures_util::future::join_all;
use handstamp_tests::{ChildProcess, PrivateKafka, Signal, TestDatabase, TestTopic, binary, eventually};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

const SOON: Duration = Duration::from_mins(2);
/// What `kubernetes.yaml` leaves the process after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
const SECRET: &str = "whsec_example";

struct Service {
    kafka: PrivateKafka,
    database: TestDatabase,
    settings: tempfile::NamedTempFile,
    http: u16,
    metrics: u16,
}

impl Service {
    async fn new() -> Self {
        let (kafka, database) = (PrivateKafka::launch().await, TestDatabase::new().await);
        TestTopic::named(kafka.brokers(), "orders").make(3).await;
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let [http, metrics] = listeners.map(|listener| listener.local_addr().expect("an address").port());
        Self { kafka, database, settings: tempfile::NamedTempFile::new().expect("a file"), http, metrics }
    }

    async fn start(&self) -> ChildProcess {
        let mut command = Command::new(binary("orders"));
        command.env("DATABASE_URL", self.database.url()).env("KAFKA_BROKERS", self.kafka.brokers());
        command.env("BIND_ADDRESS", "127.0.0.1").env("STRIPE_WEBHOOK_SECRET", SECRET);
        command.env("HTTP_PORT", self.http.to_string()).env("METRICS_PORT", self.metrics.to_string());
        // A static member replaces its killed predecessor at once.
        std::fs::write(self.settings.path(), "group.instance.id=orders-0").expect("a file");
        command.env("HANDSTAMP_KAFKA_CONFIG", self.settings.path());
        let process = ChildProcess::spawn(command);
        eventually(SOON, async || {
            ensure!(self.status("GET /servingz", "", "").await == Some(200), "{}", process.output());
            Ok(())
        })
        .await;
        process
    }

    async fn status(&self, line: &str, headers: &str, body: &str) -> Option<u16> {
        request(self.http, line, headers, body).await.ok()?.split(' ').nth(1)?.parse().ok()
    }

    /// Each order has its own SKU, so `stock` shows how often its event was applied.
    async fn place(&self, id: &str) -> bool {
        self.status("POST /orders", "", &json!({ "id": id, "sku": id, "quantity": 1 }).to_string()).await
            == Some(201)
    }

    async fn pay(&self, id: &str) -> bool {
        let data = json!({ "object": { "metadata": { "order_id": id } } });
        let body = json!({ "id": format!("evt_{id}"), "type": "payment_intent.succeeded", "data": data })
            .to_string();
        let time = UNIX_EPOCH.elapsed().expect("a clock").as_secs();
        let mut mac = Hmac::<sha2::Sha256>::new_from_slice(SECRET.as_bytes()).expect("a key");
        mac.update(format!("{time}.{body}").as_bytes());
        let signature =
            format!("stripe-signature: t={time},v1={}\r\n", hex::encode(mac.finalize().into_bytes()));
        self.status("POST /webhooks/stripe", &signature, &body).await == Some(200)
    }

    async fn column(&self, sql: &'static str) -> BTreeSet<String> {
        sqlx::query_scalar(sql).fetch_all(self.database.pool()).await.expect("a query").into_iter().collect()
    }

    async fn until_applied_once(&self) {
        let wrong = "SELECT id FROM orders o WHERE (SELECT reserved FROM stock WHERE sku = o.sku) IS DISTINCT FROM 1
                         OR (SELECT count(*) FROM shipments WHERE order_id = o.id) <> paid::int4
                     UNION SELECT sku FROM stock WHERE sku NOT IN (SELECT id FROM orders)
                     UNION SELECT event_id FROM handstamp.outbox UNION SELECT error FROM handstamp.dead_letters";
        eventually(SOON, async || {
            let wrong = self.column(wrong).await;
            ensure!(wrong.is_empty(), "{wrong:?}");
            Ok(())
        })
        .await;
    }
}

async fn request(port: u16, line: &str, headers: &str, body: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let headers = format!("{headers}content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    let request = format!("{line} HTTP/1.1\r\nhost: service\r\nconnection: close\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

async fn terminate(mut process: ChildProcess) {
    process.signal(Signal::Terminate);
    assert!(process.wait(GRACE_PERIOD).await.success(), "{}", process.output());
}

#[tokio::test]
async fn every_accepted_order_is_applied_once_through_kills_under_load() {
    let (service, is_done) = (Service::new().await, AtomicBool::new(false));
    let (accepted, paid) = (Mutex::new(BTreeSet::new()), Mutex::new(BTreeSet::new()));
    let client = async |client| {
        for id in
            (0..).map(|number| format!("{client}-{number}")).take_while(|_| !is_done.load(Ordering::Relaxed))
        {
            if !service.place(&id).await {
                sleep(Duration::from_millis(20)).await;
                continue;
            }
            accepted.lock().expect("no panic").insert(id.clone());
            if service.pay(&id).await | service.pay(&id).await {
                paid.lock().expect("no panic").insert(id);
            }
        }
    };
    let faults = async {
        for round in 0..5 {
            let mut process = service.start().await;
            let shipped = async || service.column("SELECT order_id FROM shipments").await.len();
            let before = shipped().await;
            eventually(SOON, async || {
                ensure!(shipped().await >= before + 40, "{}", process.output());
                Ok(())
            })
            .await;
            if round < 4 {
                process.kill().await;
            } else {
                // This request never ends.
                let mut slow = TcpStream::connect(("127.0.0.1", service.http)).await.expect("a connection");
                slow.write_all(b"POST /orders HTTP/1.1\r\n").await.expect("half a request");
                terminate(process).await;
            }
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..4).map(client)), faults);

    let process = service.start().await;
    service.until_applied_once().await;
    assert!(
        service.column("SELECT id FROM orders").await.is_superset(&accepted.into_inner().expect("no panic"))
    );
    assert!(
        service
            .column("SELECT order_id FROM shipments")
            .await
            .is_superset(&paid.into_inner().expect("no panic"))
    );
    let metrics = request(service.metrics, "GET /metrics", "", "").await.expect("the metrics");
    assert!(metrics.contains("handstamp_"), "{metrics}");
    for port in [service.http, service.metrics] {
        // Linux refuses this if the service listens on all addresses.
        TcpListener::bind(("127.0.0.2", port)).expect("the service listens on BIND_ADDRESS only");
    }
    terminate(process).await;
}

#[tokio::test]
async fn orders_are_accepted_while_kafka_is_down() {
    let service = Service::new().await;
    service.kafka.stop().await;
    terminate(service.start().await).await;
    let process = service.start().await;
    assert!(service.place("early").await);
    assert_eq!(service.status("GET /readyz", "", "").await, Some(503));
    service.kafka.start().await;
    service.until_applied_once().await;
    assert_eq!(service.status("GET /readyz", "", "").await, Some(200));
    terminate(process).await;
}
