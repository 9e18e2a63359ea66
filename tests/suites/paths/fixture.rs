//! A database, a broker, the events sent to it, and the operator's actions.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use handstamp::source::Terms;
use handstamp::testing::MemoryQueue;
use handstamp::{Job, Message, MessageBuilder, Outbox, Timer};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_ops::Intervals;
use handstamp_tests::{Record, SESSION_TIMEOUT_MS, TestDatabase, TestTopic, eventually, reached};
use sqlx::{AssertSqlSafe, PgPool};

use crate::handlers::{CONSUMER, Consume, SCHEMA, default_order};
use crate::script::{Behaviour, Event, Script};
use crate::source::QueueSource;
use crate::worker::{Input, TestWorker, intervals};

/// The timeout for anything that takes moments on an idle machine.
pub const SOON: Duration = Duration::from_mins(1);
/// How long a test watches for a call that must not happen. A slow machine can only miss one.
pub const WATCH: Duration = Duration::from_millis(600);

pub enum Broker {
    /// A topic with one partition.
    Kafka(TestTopic),
    Queue(MemoryQueue),
    /// Events are enqueued.
    None,
}

pub struct Fixture {
    pub database: TestDatabase,
    pub broker: Broker,
    pub script: Script,
    /// The events that must be applied in the end.
    pub events: Vec<Event>,
    pub session_timeout: &'static str,
}

impl Fixture {
    pub async fn kafka() -> Self {
        Self::new(Broker::Kafka(TestTopic::create(1).await)).await
    }

    pub async fn queue() -> Self {
        Self::queue_with(|_| {}).await
    }

    pub async fn queue_with(configure: fn(&mut Terms)) -> Self {
        let mut terms = Terms::default();
        configure(&mut terms);
        Self::new(Broker::Queue(MemoryQueue::with_terms("events", terms))).await
    }

    pub async fn new(broker: Broker) -> Self {
        let database = TestDatabase::with_inbox().await;
        let this = Self {
            database,
            broker,
            script: Script::default(),
            events: Vec::new(),
            session_timeout: SESSION_TIMEOUT_MS,
        };
        this.execute(SCHEMA).await;
        this
    }

    pub fn pool(&self) -> &PgPool {
        self.database.pool()
    }

    pub async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(self.pool()).await.expect(sql);
    }

    pub async fn count(&self, sql: &str) -> usize {
        let count: i64 = sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(self.pool()).await.expect(sql);
        count.try_into().expect("a count")
    }

    pub fn input(&self) -> Input {
        match &self.broker {
            Broker::Kafka(topic) => Input::Topic(topic.name().to_owned()),
            Broker::Queue(queue) => Input::Queue(QueueSource::new(queue)),
            Broker::None => Input::Database,
        }
    }

    pub async fn start(&self, consume: Consume) -> TestWorker {
        self.start_with(consume, self.input(), intervals()).await
    }

    pub async fn start_with(&self, consume: Consume, input: Input, intervals: Intervals) -> TestWorker {
        TestWorker::start(
            self.database.options(),
            &self.script,
            consume,
            input,
            intervals,
            self.session_timeout,
        )
        .await
    }

    /// Creates the next event. Without an account it gets its own, and without a unit that of its account.
    pub fn event(&mut self, key: Option<&str>, account: Option<&str>, unit: Option<&str>) -> Event {
        let number = self.events.last().map_or(0, |last| last.number + 1);
        let account = account.map_or_else(|| number.to_string(), str::to_owned);
        let unit = unit.unwrap_or(&account).to_owned();
        let event = Event { number, key: key.map(str::to_owned), account, unit };
        self.events.push(event.clone());
        event
    }

    /// Sends one event for each account named, with the account as its message key.
    pub async fn send_keyed(&mut self, accounts: &[&str], behaviour: Behaviour) -> Vec<Event> {
        let events: Vec<_> = accounts.iter().map(|name| self.event(Some(name), Some(name), None)).collect();
        self.send_as(&events, behaviour).await;
        events
    }

    pub async fn send_unrelated(&mut self, count: usize, behaviour: Behaviour) -> Vec<Event> {
        let events: Vec<_> = (0..count).map(|_| self.event(None, None, None)).collect();
        self.send_as(&events, behaviour).await;
        events
    }

    pub async fn send_as(&self, events: &[Event], behaviour: Behaviour) {
        for event in events {
            self.script.set(event, behaviour);
        }
        self.send(events).await;
    }

    pub async fn send(&self, events: &[Event]) {
        match &self.broker {
            Broker::Kafka(topic) => drop(topic.produce_all(events.iter().map(record)).await),
            Broker::Queue(queue) => events.iter().for_each(|event| queue.publish(&message(event).build())),
            Broker::None => {
                let mut transaction = self.pool().begin().await.expect("a transaction");
                for event in events {
                    Outbox::without_relay()
                        .submit(&mut transaction, Job::untyped(CONSUMER, event))
                        .await
                        .expect("a job");
                }
                transaction.commit().await.expect("a commit");
            }
        }
    }

    /// Sets a short timer for each event.
    pub async fn schedule(&self, events: &[Event]) {
        let mut transaction = self.pool().begin().await.expect("a transaction");
        for event in events {
            let timer = Timer::after(Duration::from_millis(50), Job::new::<default_order>(event));
            Outbox::without_relay().schedule(&mut transaction, timer).await.expect("a timer");
        }
        transaction.commit().await.expect("a commit");
    }

    #[track_caller]
    pub fn until_timers_fired(&self) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            let waiting = self.count("SELECT count(*) FROM handstamp.timers").await;
            reached(waiting, 0).context("timers that have not fired")
        })
    }

    /// Makes every call violate a constraint. No event may have been applied yet.
    pub async fn break_schema(&self) {
        self.execute("ALTER TABLE effects ADD COLUMN region text NOT NULL").await;
    }

    pub async fn repair_schema(&self) {
        self.execute("ALTER TABLE effects ALTER COLUMN region SET DEFAULT 'eu'").await;
    }

    /// Replays the dead letters that need an operator.
    pub async fn replay(&self) {
        let letters = dead_letters::list(self.pool(), None, false, 1_000).await.expect("the dead letters");
        let letters: Vec<_> =
            letters.iter().filter(|letter| letter.needs_operator()).map(|letter| letter.id).collect();
        assert!(!letters.is_empty(), "no dead letter needs an operator");
        replays::request(self.pool(), &Selection { letters, ..Selection::default() })
            .await
            .expect("a replay request");
    }

    /// Moves the scheduled retries beyond the end of the test. No worker may be running.
    pub async fn postpone_retries(&self) {
        self.execute(
            "UPDATE handstamp.dead_letters SET replay_at = now() + interval '1 hour'
             WHERE reason = 'failed' AND replay_at IS NOT NULL",
        )
        .await;
    }

    /// Skips the wait of the scheduled retries that no worker has leased.
    pub async fn make_retries_due(&self) {
        self.execute(
            "UPDATE handstamp.dead_letters SET replay_at = now() WHERE id IN (
                 SELECT id FROM handstamp.dead_letters
                 WHERE reason = 'failed' AND replay_at > now() AND taken = 0 FOR UPDATE SKIP LOCKED)",
        )
        .await;
    }

    /// Skips the wait for a crashed worker's leases. The table locks wait for its last transactions.
    pub async fn expire_leases(&self) {
        self.execute(
            "LOCK handstamp.dead_letters;
             UPDATE handstamp.dead_letters SET replay_at = now() WHERE replay_at > now() AND taken > 0",
        )
        .await;
        self.execute(
            "LOCK handstamp.leases; \
             UPDATE handstamp.leases SET locked_until = now() WHERE locked_until > now()",
        )
        .await;
    }

    /// Counts the open rows of `dead_letters` that meet an SQL condition.
    pub async fn waiting(&self, condition: &str) -> usize {
        let sql =
            format!("SELECT count(*) FROM handstamp.dead_letters WHERE closed_at IS NULL AND {condition}");
        self.count(&sql).await
    }

    #[track_caller]
    pub fn until_waiting(&self, condition: &str, expected: usize) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            let found = self.waiting(condition).await;
            ensure!(
                found == expected,
                "{found} rows have {condition}, not {expected}: {}",
                self.describe().await
            );
            Ok(())
        })
    }

    /// Waits until the handler is running for all of these events at once.
    #[track_caller]
    pub fn until_running(&self, events: &[Event]) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            let running = self.script.running();
            ensure!(
                events.iter().all(|event| running.contains(&event.number)),
                "only {running:?} are running"
            );
            Ok(())
        })
    }

    /// Returns the committed events in the order of their writes.
    pub async fn applied(&self) -> Vec<i32> {
        sqlx::query_scalar("SELECT event FROM effects ORDER BY id")
            .fetch_all(self.pool())
            .await
            .expect("effects")
    }

    #[track_caller]
    pub fn until_applied(&self, events: &[Event]) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            let applied = self.applied().await;
            let missing: Vec<_> = numbers(events).filter(|number| !applied.contains(number)).collect();
            if missing.is_empty() {
                return Ok(());
            }
            let waiting = self.describe().await;
            reached(missing.len(), 0).with_context(|| format!("{missing:?} are not applied: {waiting}"))
        })
    }

    pub async fn describe(&self) -> String {
        let rows = sqlx::query_scalar(
            "SELECT concat_ws(' ', id, reason, 'taken', taken, 'due in ' || replay_at - now())
             FROM handstamp.dead_letters WHERE closed_at IS NULL ORDER BY id LIMIT 10",
        );
        let rows: Vec<String> = rows.fetch_all(self.pool()).await.expect("the held messages");
        format!("the first held messages are {rows:?}")
    }

    /// Waits until nothing is left anywhere, and checks that each event was applied once and alone in its unit.
    pub async fn assert_applied_once(&self) {
        self.until_applied(&self.events).await;
        self.until_waiting("true", 0).await;
        eventually(SOON, async || {
            ensure!(self.count("SELECT count(*) FROM handstamp.blocked").await == 0, "a key stays blocked");
            ensure!(
                !matches!(&self.broker, Broker::Queue(queue) if !queue.is_empty()),
                "the queue is not empty"
            );
            Ok(())
        })
        .await;
        assert_eq!(self.applied().await.len(), self.events.len(), "effects");
        let balance = self.count("SELECT sum(balance)::int8 FROM accounts").await;
        assert_eq!(balance, self.events.len(), "updates were lost");
        assert_eq!(self.script.overlaps(), [], "calls overlapped");
    }

    /// Checks that these events were applied in order within each account.
    pub async fn assert_order_of(&self, events: &[Event]) {
        let mut accounts = BTreeMap::<_, Vec<_>>::new();
        for number in self.applied().await {
            if let Some(event) = events.iter().find(|event| event.number == number) {
                accounts.entry(&event.account).or_default().push(number);
            }
        }
        assert!(accounts.values().all(|numbers| numbers.is_sorted()), "out of order: {accounts:?}");
    }

    /// Checks that the final state is the one that no fault would have left.
    pub async fn assert_applied_in_order(&self) {
        self.assert_applied_once().await;
        self.assert_order_of(&self.events).await;
        let found = sqlx::query_as("SELECT account, last_event FROM accounts").fetch_all(self.pool()).await;
        let found: BTreeMap<String, i32> = found.expect("the accounts").into_iter().collect();
        let newest: BTreeMap<_, _> =
            self.events.iter().map(|event| (event.account.clone(), event.number)).collect();
        assert_eq!(found, newest, "accounts ended on an old value");
    }
}

fn numbers(events: &[Event]) -> impl Iterator<Item = i32> {
    events.iter().map(|event| event.number)
}

pub fn payload(event: &Event) -> String {
    serde_json::to_string(event).expect("JSON")
}

pub fn message(event: &Event) -> MessageBuilder {
    let message = Message::builder().payload(payload(event));
    match &event.key {
        Some(key) => message.key(key),
        None => message,
    }
}

fn record(event: &Event) -> Record {
    let mut record = Record::new(payload(event));
    record.key = event.key.clone().map(String::into_bytes);
    record
}
