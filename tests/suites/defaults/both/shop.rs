//! A service that records its customers' addresses, from any source.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use handstamp::source::Terms;
use handstamp::testing::MemoryQueue;
use handstamp::{
    BoxError, Job, Json, Kafka, Message, Outbox, State, Worker, WorkerBuilder, idempotent, reject,
};
use handstamp_tests::{Record, Running, TestTopic, eventually, kafka_brokers, reached, unique};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Pool};

use super::super::{Connection, HOUR, Keeper, NOW, PREFIX, SERIAL, Store, new_database};
use crate::queue::OneUnit;

pub const SOON: Duration = Duration::from_mins(1);

/// The handler applies this city, fails on a foreign key for the second until it is added, and rejects the third.
pub const KNOWN: &str = "Oslo";
pub const NEW: &str = "Bergen";
pub const BAD: &str = "";
/// The handler fails on this one as it does in an outage.
pub const UNREACHABLE: &str = "Svalbard";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A topic with this many partitions. Every record goes to the first.
    Kafka(i32),
    Queue,
    /// A queue whose messages are so close to its delivery limit that the worker stores them.
    Rescued,
    Jobs,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Move {
    pub number: i64,
    pub customer: i64,
    pub city: String,
}

/// What the handler sees outside its database.
#[derive(Default)]
pub struct World {
    /// The number of each event that it has sent a mail for.
    pub mails: Vec<i64>,
    pub is_down: bool,
    pub accepts_bad: bool,
}

#[derive(Clone, Default)]
pub struct Outside(Arc<Mutex<World>>);

pub type Builder = WorkerBuilder<Store, Outside>;
pub type Consume = fn(&Shop) -> Builder;

async fn record(event: Move, outside: Outside, conn: &mut Connection) -> Result<(), BoxError> {
    {
        let mut world = outside.0.lock().unwrap();
        if world.is_down || event.city == UNREACHABLE {
            return Err("503 Service Unavailable".into());
        }
        if event.city == BAD && !world.accepts_bad {
            return Err(reject("no such address").into());
        }
        world.mails.push(event.number);
    }
    // Uneven calls reorder whatever runs concurrently.
    tokio::time::sleep(Duration::from_millis(event.number.unsigned_abs() * 7 % 3)).await;
    let insert = sqlx::query("INSERT INTO moves (number, customer, city) VALUES ($1, $2, $3)");
    Ok(insert.bind(event.number).bind(event.customer).bind(event.city).execute(conn).await.map(drop)?)
}

/// Adds a handler to a worker on the shop's source.
macro_rules! consume {
    ($handler:ty) => {
        |shop: &Shop| match shop.source {
            Source::Kafka(_) => shop.worker().consume::<$handler>(shop.topic().name()),
            Source::Queue | Source::Rescued => shop.worker().consume_from::<$handler>(shop.queue_source()),
            Source::Jobs => shop.worker().consume_enqueued::<$handler>(),
        }
    };
}
pub(in super::super) use consume;

macro_rules! handlers {
    ($($constant:ident = $name:ident($($options:tt)*);)*) => {$(
        #[idempotent(consumer = "moves", key = header("event_id"), $($options)*)]
        async fn $name(event: Json<Move>, outside: State<Outside>, conn: &mut Connection) -> Result<(), BoxError> {
            record(event.0, outside.0, conn).await
        }

        pub const $constant: Consume = consume!($name);
    )*};
}

handlers! {
    DEFAULT = default();
    BY_KEY = by_key(order = key);
    STORED = stored(mode = stored);
    BATCHED = batched(batch = 100);
    FIVE_ATTEMPTS = five_attempts(attempts = 5, retry_for = "24 hours");
    STATED_LIMIT = stated_limit(park_limit = 100);
    STOPPING = stopping(on_failure = stop);
    UNORDERED = unordered(order = none);
}

pub struct Shop {
    pub pool: Pool<Store>,
    pub source: Source,
    pub queue: MemoryQueue,
    topic: Option<TestTopic>,
    outside: Outside,
    group: String,
    sent: i64,
    #[allow(dead_code, reason = "on SQLite it only keeps the folder")]
    pub keeper: Keeper,
}

impl Shop {
    pub async fn new(source: Source) -> Self {
        let (pool, keeper) = new_database().await;
        let topic = match source {
            Source::Kafka(partitions) => Some(TestTopic::create(partitions).await),
            _ => None,
        };
        let mut terms = Terms::default();
        terms.delivery_limit = (source == Source::Rescued).then_some(100);
        let (queue, outside) = (MemoryQueue::with_terms("moves", terms), Outside::default());
        let shop = Self { pool, source, queue, topic, outside, group: unique("group"), sent: 0, keeper };
        shop.execute(&format!(
            "CREATE TABLE cities (city text PRIMARY KEY); INSERT INTO cities VALUES ('{KNOWN}'), ('{BAD}');
             CREATE TABLE moves (id {SERIAL}, number int8, customer int8, city text REFERENCES cities)"
        ))
        .await;
        shop
    }

    pub fn topic(&self) -> &TestTopic {
        self.topic.as_ref().unwrap()
    }

    pub fn queue_source(&self) -> OneUnit {
        OneUnit { inner: self.queue.source(), spent: if self.source == Source::Rescued { 50 } else { 0 } }
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.outside.0.lock().unwrap()
    }

    pub fn worker(&self) -> Builder {
        let worker = Worker::builder(self.pool.clone()).state(self.outside.clone());
        if self.topic.is_some() {
            worker.kafka(Kafka::new(kafka_brokers())).group_prefix(&*self.group)
        } else {
            worker
        }
    }

    pub fn start(&self, consume: Consume) -> Running {
        Running::start(consume(self))
    }

    /// Sends an event for each customer and city, with the customer as its message key. Events are numbered from 0.
    pub async fn send(&mut self, moves: impl IntoIterator<Item = (i64, &str)>) {
        self.send_moves(moves, true).await;
    }

    pub async fn send_keyless(&mut self, moves: impl IntoIterator<Item = (i64, &str)>) {
        self.send_moves(moves, false).await;
    }

    async fn send_moves(&mut self, moves: impl IntoIterator<Item = (i64, &str)>, has_key: bool) {
        let events = (self.sent..).zip(moves).map(|(number, (customer, city))| {
            let payload = serde_json::to_string(&Move { number, customer, city: city.to_owned() }).unwrap();
            (Some(number.to_string()), has_key.then(|| customer.to_string()), payload)
        });
        let events: Vec<_> = events.collect();
        self.sent += i64::try_from(events.len()).unwrap();
        self.send_raw(&events).await;
    }

    /// Sends each event id, message key and payload.
    pub async fn send_raw(&self, events: &[(Option<String>, Option<String>, String)]) {
        let (mut records, mut jobs) = (Vec::new(), Vec::new());
        for (id, key, payload) in events {
            let (mut record, mut message) =
                (Record::new(&**payload).partition(0), Message::builder().payload(payload));
            if let Some(id) = id {
                (record, message) = (record.header("event_id", &**id), message.header("event_id", id));
            }
            if let Some(key) = key {
                (record, message) = (record.key(&**key), message.key(key));
            }
            match self.source {
                Source::Kafka(_) => records.push(record),
                Source::Queue | Source::Rescued => self.queue.publish(&message.build()),
                Source::Jobs => {
                    let job =
                        Job::untyped("moves", &serde_json::from_str::<serde_json::Value>(payload).unwrap());
                    jobs.push(if let Some(key) = key { job.key(&**key) } else { job });
                }
            }
        }
        if let Some(topic) = &self.topic {
            topic.produce_all(records).await;
        } else if !jobs.is_empty() {
            // Jobs need a registered consumer.
            let worker = self.start(DEFAULT);
            self.until("{}consumers", 1).await;
            worker.stop().await.unwrap();
            let mut transaction = self.pool.begin().await.unwrap();
            Outbox::without_relay().submit_all(&mut transaction, jobs).await.unwrap();
            transaction.commit().await.unwrap();
        }
    }

    /// `{}` stands for the prefix of the inbox's tables.
    pub async fn execute(&self, sql: &str) {
        sqlx::raw_sql(AssertSqlSafe(sql.replace("{}", PREFIX))).execute(&self.pool).await.expect(sql);
    }

    pub async fn numbers(&self, sql: &str) -> Vec<i64> {
        sqlx::query_scalar(AssertSqlSafe(sql.replace("{}", PREFIX))).fetch_all(&self.pool).await.expect(sql)
    }

    pub async fn count(&self, rows: &str) -> i64 {
        self.numbers(&format!("SELECT count(*) FROM {rows}")).await[0]
    }

    #[track_caller]
    pub fn until(&self, rows: &str, count: i64) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            anyhow::Context::with_context(reached(self.count(rows).await, count), || {
                format!("{:?}: {rows}", self.source)
            })
        })
    }

    #[track_caller]
    pub fn until_open(&self, condition: &str, count: i64) -> impl Future<Output = ()> {
        let rows = format!("{{}}dead_letters WHERE closed_at IS NULL AND {condition}");
        async move { self.until(&rows, count).await }
    }

    /// Returns the applied events, in the order of their commits.
    pub async fn applied(&self) -> Vec<i64> {
        self.numbers("SELECT number FROM moves ORDER BY id").await
    }

    pub async fn add_city(&self) {
        self.execute(&format!("INSERT INTO cities VALUES ('{NEW}')")).await;
    }

    /// Moves the scheduled retries an hour ahead, or makes them due.
    pub async fn postpone_retries(&self, postpones: bool) {
        let at = if postpones { format!("{NOW} + {HOUR}") } else { NOW.to_owned() };
        self.execute(&format!(
            "UPDATE {{}}dead_letters SET replay_at = {at} WHERE reason = 'failed' AND replay_at IS NOT NULL"
        ))
        .await;
    }

    /// Waits until `count` events are applied and nothing waits, and checks that none passed an earlier one of its customer.
    pub async fn assert_in_order(&self, count: i64) {
        self.until("moves", count).await;
        self.until_open("true", 0).await;
        self.until("{}blocked", 0).await;
        let passed =
            "moves a JOIN moves b ON a.customer = b.customer AND a.id < b.id AND a.number >= b.number";
        assert_eq!(self.count(passed).await, 0, "{:?}: {:?}", self.source, self.applied().await);
    }
}
