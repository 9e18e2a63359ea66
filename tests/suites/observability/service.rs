//! The order service in `examples/service`, as a process.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use handstamp::Signature;
use handstamp::testing::sign_webhook;
use handstamp_tests::{ChildProcess, PrivateKafka, Signal, TestDatabase, TestTopic, binary, eventually};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;

const SOON: Duration = Duration::from_mins(2);
/// What `kubernetes.yaml` leaves the process after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
const SECRET: &str = "whsec_example";

struct Service {
    kafka: PrivateKafka,
    database: TestDatabase,
    instances: [Instance; 2],
}

struct Instance {
    settings: tempfile::NamedTempFile,
    http: u16,
    metrics: u16,
}

impl Service {
    async fn new() -> Self {
        let (kafka, database) = (PrivateKafka::launch().await, TestDatabase::new().await);
        TestTopic::named(kafka.brokers(), "orders").make(3).await;
        let listeners = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let ports = listeners.map(|listener| listener.local_addr().expect("an address").port());
        let instances = [0, 2].map(|at| Instance {
            settings: tempfile::NamedTempFile::new().expect("a file"),
            http: ports[at],
            metrics: ports[at + 1],
        });
        Self { kafka, database, instances }
    }

    async fn start(&self, instance: usize) -> ChildProcess {
        let Instance { settings, http, metrics } = &self.instances[instance];
        let mut command = Command::new(binary("orders"));
        command.env("DATABASE_URL", self.database.url()).env("KAFKA_BROKERS", self.kafka.brokers());
        command.env("BIND_ADDRESS", "127.0.0.1").env("STRIPE_WEBHOOK_SECRET", SECRET);
        command.env("HTTP_PORT", http.to_string()).env("METRICS_PORT", metrics.to_string());
        // A static member replaces its killed predecessor at once.
        std::fs::write(settings.path(), format!("group.instance.id=orders-{instance}")).expect("a file");
        command.env("HANDSTAMP_KAFKA_CONFIG", settings.path());
        let process = ChildProcess::spawn(command);
        eventually(SOON, async || {
            ensure!(self.status(instance, "GET /servingz").await == Some(200), "{}", process.output());
            Ok(())
        })
        .await;
        process
    }

    async fn status(&self, instance: usize, line: &str) -> Option<u16> {
        request(self.instances[instance].http, line, "", "").await.ok()?.split(' ').nth(1)?.parse().ok()
    }

    /// Retries a request on alternating instances until it succeeds. Returns the response without its varying headers.
    async fn retry(&self, mut instance: usize, line: &str, headers: &str, body: &str) -> Vec<String> {
        let response = eventually(SOON, async || {
            instance = 1 - instance;
            let response = request(self.instances[instance].http, line, headers, body).await?;
            assert!(
                !response.starts_with("HTTP/1.1 4") || response.starts_with("HTTP/1.1 409"),
                "{response}"
            );
            ensure!(response.starts_with("HTTP/1.1 2"), "{response}");
            Ok(response)
        })
        .await;
        let varies = |line: &str| line.starts_with("date:") || line.starts_with("idempotent-replayed:");
        response.lines().filter(|line| !varies(line)).map(str::to_owned).collect()
    }

    /// Sends concurrent copies of an order, and returns its id. The key is also the SKU, so `stock` shows how often its
    /// events were applied.
    async fn place(&self, key: &str) -> String {
        let headers = format!("x-customer: ada\r\nidempotency-key: {key}\r\n");
        let body = json!({ "sku": key, "quantity": 1 }).to_string();
        let responses =
            join_all([0, 1, 0].map(|instance| self.retry(instance, "POST /orders", &headers, &body))).await;
        assert!(responses.iter().all(|response| *response == responses[0]), "{responses:?}");
        let reply: Value = serde_json::from_str(responses[0].last().expect("a body")).expect("JSON");
        reply["id"].as_str().expect("an id").to_owned()
    }

    async fn pay(&self, id: &str) {
        let data = json!({ "object": { "metadata": { "order_id": id } } });
        let body = json!({ "id": format!("evt_{id}"), "type": "payment_intent.succeeded", "data": data })
            .to_string();
        let signed = sign_webhook(&Signature::stripe(SECRET).expect("a usable secret"), &body);
        let headers = format!("stripe-signature: {}\r\n", signed["stripe-signature"].to_str().expect("text"));
        join_all([0, 1].map(|instance| self.retry(instance, "POST /webhooks/stripe", &headers, &body))).await;
    }

    /// Makes an order's timer due. With a short deadline instead, a slow machine would pay late.
    async fn reach_deadline(&self, id: &str) {
        let update = "UPDATE handstamp.timers SET due_ms = extract(epoch FROM now()) * 1000 WHERE name = $1";
        sqlx::query(update).bind(id).execute(self.database.pool()).await.expect("an update");
    }

    async fn column(&self, sql: &'static str) -> BTreeSet<String> {
        sqlx::query_scalar(sql).fetch_all(self.database.pool()).await.expect("a query").into_iter().collect()
    }

    async fn until_applied_once(&self) {
        // A cancelled order skips its charge, or the retry that would have recorded a killed process's charge.
        let wrong = "SELECT id FROM orders o
                     WHERE (SELECT reserved FROM stock WHERE sku = o.sku) IS DISTINCT FROM (NOT cancelled)::int4
                         OR NOT (paid OR cancelled)
                         OR CASE WHEN cancelled AND charge_id IS NULL
                             THEN (SELECT count(*) FROM provider_charges WHERE order_id = o.id) > 1
                             ELSE ARRAY(SELECT id FROM provider_charges WHERE order_id = o.id) <> ARRAY[charge_id] END
                         OR (SELECT count(*) FROM shipments WHERE order_id = o.id) <> paid::int4
                     UNION SELECT sku FROM stock WHERE sku NOT IN (SELECT sku FROM orders)
                     UNION SELECT id FROM handstamp.timers WHERE schedule IS NULL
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
    let mut processes = join_all([0, 1].map(|instance| service.start(instance))).await;
    let client = async |client: u32| {
        let mut orders = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            let id = service.place(&format!("{client}-{}", orders.len())).await;
            let is_paid = !orders.len().is_multiple_of(3);
            if is_paid {
                service.pay(&id).await;
            }
            service.reach_deadline(&id).await;
            orders.push((id, is_paid));
            // Keeps the backlog of charges short.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        orders
    };
    let faults = async {
        for instance in [0, 1, 0, 1] {
            let shipped = async || service.column("SELECT order_id FROM shipments").await.len();
            let before = shipped().await;
            eventually(SOON, async || {
                ensure!(shipped().await >= before + 10, "{}", processes[instance].output());
                Ok(())
            })
            .await;
            processes[instance].kill().await;
            processes[instance] = service.start(instance).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (orders, ()) = tokio::join!(join_all((0..4).map(client)), faults);
    // A killed worker keeps its jobs for 30 seconds. Wait only as long as the lease of a charge's call.
    let shorten_leases = "UPDATE handstamp.dead_letters SET replay_at = now() + interval '5 seconds'
                          WHERE id IN (SELECT id FROM handstamp.dead_letters WHERE taken > 0 FOR UPDATE SKIP LOCKED)";
    sqlx::query(shorten_leases).execute(service.database.pool()).await.expect("an update");

    service.until_applied_once().await;
    let ids = |paid: bool| -> BTreeSet<String> {
        orders.iter().flatten().filter(|(_, is_paid)| *is_paid == paid).map(|(id, _)| id.clone()).collect()
    };
    assert_eq!(service.column("SELECT id FROM orders WHERE paid").await, ids(true));
    assert_eq!(service.column("SELECT id FROM orders WHERE cancelled").await, ids(false));
    assert_eq!(
        service.column("SELECT sku FROM orders GROUP BY sku HAVING count(*) > 1").await,
        BTreeSet::new()
    );
    let first = &service.instances[0];
    let metrics = request(first.metrics, "GET /metrics", "", "").await.expect("the metrics");
    assert!(metrics.contains("handstamp_"), "{metrics}");
    for port in [first.http, first.metrics] {
        // Linux refuses this if the service listens on all addresses.
        TcpListener::bind(("127.0.0.2", port)).expect("the service listens on BIND_ADDRESS only");
    }
    join_all(processes.into_iter().map(terminate)).await;
}

#[tokio::test]
async fn orders_are_accepted_while_kafka_is_down() {
    let mut service = Service::new().await;
    // Only the first instance runs, so every retry must go to it.
    service.instances[1].http = service.instances[0].http;
    service.kafka.stop().await;
    terminate(service.start(0).await).await;
    let process = service.start(0).await;
    service.pay(&service.place("early").await).await;
    assert_eq!(service.status(0, "GET /readyz").await, Some(503));
    service.kafka.start().await;
    service.until_applied_once().await;
    // This request never ends, and must not prevent the shutdown.
    let mut slow = TcpStream::connect(("127.0.0.1", service.instances[0].http)).await.expect("a connection");
    slow.write_all(b"POST /orders HTTP/1.1\r\n").await.expect("half a request");
    eventually(SOON, async || {
        ensure!(service.status(0, "GET /readyz").await == Some(200), "{}", process.output());
        Ok(())
    })
    .await;
    terminate(process).await;
}
