//! PostgreSQL fails over or restarts under workers that read Redis, with the default intervals.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use anyhow::ensure;
use handstamp::{BoxError, Json, RedisStream, State, Worker, WorkerBuilder, idempotent};
use handstamp_tests::{PrivatePostgres, Proxy, Running, eventually, unique};
use sqlx::{Connection as _, PgConnection, PgPool, Postgres};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

const SOON: Duration = Duration::from_mins(1);

type Calls = Arc<AtomicUsize>;

#[idempotent(consumer = "numbers", key = header("event_id"))]
async fn record(
    Json(number): Json<i32>,
    calls: State<Calls>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO effects (number) VALUES ($1)").bind(number).execute(conn).await?;
    calls.0.fetch_add(1, SeqCst);
    Ok(())
}

#[idempotent(consumer = "numbers", key = header("event_id"), mode = upsert("a repeat fails the test"))]
async fn upsert(number: Json<i32>, calls: State<Calls>, conn: &mut PgConnection) -> Result<(), BoxError> {
    record(number, calls, conn).await
}

type Consume = fn(WorkerBuilder<Postgres, Calls>, RedisStream) -> WorkerBuilder<Postgres, Calls>;
const RECORD: Consume = |worker, source| worker.consume_from::<record>(source);
const UPSERT: Consume = |worker, source| worker.consume_from::<upsert>(source);

struct Service {
    primary: PrivatePostgres,
    /// The address that follows a failover.
    endpoint: Proxy,
    stream: String,
    sent: i32,
    calls: Calls,
}

impl Service {
    async fn new() -> Self {
        let primary = PrivatePostgres::primary().await;
        let endpoint = Proxy::to(&primary.url().parse().unwrap()).await;
        let mut this =
            Self { primary, endpoint, stream: unique("numbers"), sent: 0, calls: Calls::default() };
        handstamp::migrate(&this.pool()).await.unwrap();
        sqlx::query("CREATE TABLE effects (id serial, number int4)").execute(&this.pool()).await.unwrap();
        this.send().await;
        this
    }

    fn pool(&self) -> PgPool {
        PgPool::connect_lazy_with(self.endpoint.route(self.primary.url().parse().unwrap()))
    }

    fn start(&self, consume: Consume) -> Running {
        let source = RedisStream::new(std::env::var("REDIS_URL").unwrap(), &self.stream);
        let worker = Worker::builder(self.pool()).state(Arc::clone(&self.calls));
        Running::start(consume(worker, source.hold(Duration::from_secs(5))))
    }

    async fn send(&mut self) {
        let url = std::env::var("REDIS_URL").unwrap();
        let address = url.trim_start_matches("redis://").split('/').next().unwrap();
        let mut redis = BufReader::new(TcpStream::connect(address).await.unwrap());
        for number in self.sent..self.sent + 5 {
            let command = format!("XADD {} * event_id {number} payload {number}\r\n", self.stream);
            redis.write_all(command.as_bytes()).await.unwrap();
            let mut reply = String::new();
            for _ in 0..2 {
                redis.read_line(&mut reply).await.unwrap();
                assert!(reply.starts_with('$'), "{reply}");
            }
        }
        self.sent += 5;
    }

    /// Waits until a server has one effect of each event, in order.
    async fn until_exact(&self, server: &PrivatePostgres) {
        eventually(SOON, async || {
            let mut connection = PgConnection::connect(server.url()).await?;
            let select = sqlx::query_scalar("SELECT number FROM effects ORDER BY id");
            let effects: Vec<i32> = select.fetch_all(&mut connection).await?;
            ensure!(effects.iter().copied().eq(0..self.sent), "{effects:?}");
            Ok(())
        })
        .await;
    }

    async fn process(&mut self) {
        self.send().await;
        self.until_exact(&self.primary).await;
    }

    /// Returns a replica that lacks five acknowledged events, but none of the workers' reports.
    async fn lagging_replica(&mut self) -> PrivatePostgres {
        let replication = Proxy::to(&self.primary.url().parse().unwrap()).await;
        let replica = PrivatePostgres::replica_of(replication.port()).await;
        let mut connection = PgConnection::connect(replica.url()).await.unwrap();
        let mut reported = async || -> sqlx::Result<i32> {
            sqlx::query_scalar("SELECT seen_at FROM handstamp.queues").fetch_one(&mut connection).await
        };
        let before = reported().await.unwrap();
        eventually(SOON, async || {
            ensure!(reported().await? > before, "no worker has reported");
            Ok(())
        })
        .await;
        replication.silence();
        self.process().await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        replica
    }

    async fn promote(&mut self, replica: PrivatePostgres) {
        self.primary.stop().await;
        let mut connection = PgConnection::connect(replica.url()).await.unwrap();
        sqlx::query("SELECT pg_promote()").execute(&mut connection).await.unwrap();
        self.endpoint.redirect(&replica.url().parse().unwrap());
        self.primary = replica;
    }
}

async fn short_failover(consume: Consume, workers: usize) {
    let mut service = Service::new().await;
    let running: Vec<_> = (0..workers).map(|_| service.start(consume)).collect();
    service.process().await;
    let replica = service.lagging_replica().await;
    service.promote(replica).await;
    service.process().await;
    service.process().await;
    for worker in running {
        worker.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_failover_loses_nothing_and_keeps_the_order() {
    short_failover(RECORD, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_failover_under_two_workers_loses_nothing() {
    short_failover(RECORD, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_failover_loses_nothing_if_the_worker_dies_with_the_primary() {
    let mut service = Service::new().await;
    let first = service.start(RECORD);
    service.process().await;
    let replica = service.lagging_replica().await;
    first.kill().await;
    service.promote(replica).await;
    let second = service.start(RECORD);
    service.process().await;
    second.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upsert_handler_gets_what_a_failover_lost_without_a_new_message() {
    let mut service = Service::new().await;
    let worker = service.start(UPSERT);
    service.process().await;
    let replica = service.lagging_replica().await;
    service.promote(replica).await;
    eventually(SOON, async || {
        let select = sqlx::query_scalar("SELECT count(DISTINCT number) FROM effects");
        let applied: i64 = select.fetch_one(&service.pool()).await?;
        ensure!(applied == i64::from(service.sent), "{applied}");
        Ok(())
    })
    .await;
    worker.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_runs_no_handler_again() {
    for consume in [RECORD, UPSERT] {
        let mut service = Service::new().await;
        let worker = service.start(consume);
        for _ in 0..2 {
            service.process().await;
            service.primary.restart().await;
        }
        service.process().await;
        worker.stop().await.unwrap();
        assert_eq!(service.calls.load(SeqCst), 20);
    }
}
