//! Released and current workers share their input and a database under load. Run it with `./rolling-upgrade`.

#[path = "../harness/mod.rs"]
mod harness;
mod jobs;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{TestTopic, eventually};
use tokio::time::MissedTickBehavior;

use harness::broker::Broker;
use harness::build::Build::{self, Current, Released};
use harness::build::Server;
use harness::database::{Database, Dialect};
use harness::events::Event;
use harness::requests::request_samples;
use harness::{TIMEOUT, wait_until_consumed};
use jobs::{JobLoad, KEYED, SCHEDULED};

const PARTITIONS: i32 = 4;
/// A transactional, a stored and a leased handler, with the number of new events per tick for each.
const LOAD: [(&str, usize); 3] = [("orders", 10), ("reports", 1), ("charges", 1)];
/// The queue handler, which also publishes to the sink. It gets one new event per tick.
const QUEUE: &str = "payments";
/// The queue handler that sets a timer for each event, and the handler of the timer's job. Either version may fire it.
const TIMED: [&str; 2] = ["readings", "reminders"];
/// The handlers of requests.
const ENDPOINTS: [&str; 2] = ["bookings", "tickets"];
/// How long an event of `held-worker` fails, if it does. It is parked meanwhile, and either version may retry it.
const FAULT: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_millis(100);
/// Submitting starts a process, so only one tick in this many has jobs.
const TICKS_PER_JOB_ROUND: i32 = 5;
/// The producer pauses at this many unapplied events, so that a slow machine builds no backlog that it cannot drain.
const MAX_BACKLOG: usize = 100;

/// The servers that both versions use.
struct Deployment {
    database: Database,
    topic: TestTopic,
    broker: Broker,
    /// The topic of `held-worker`.
    held_topic: TestTopic,
    /// How many distinct requests were sent.
    requests: Cell<usize>,
    jobs: JobLoad,
}

#[tokio::test]
async fn every_event_is_applied_exactly_once() {
    let deployment = Deployment {
        database: Database::new(Dialect::Postgres).await,
        topic: TestTopic::create(PARTITIONS).await,
        broker: Broker::new(),
        held_topic: TestTopic::create(PARTITIONS).await,
        requests: Cell::new(0),
        jobs: JobLoad::default(),
    };
    let Deployment { database, topic, broker, held_topic, requests, jobs } = &deployment;
    Released.migrate(database).await;
    let finished = Cell::new(false);
    let (events, workers) = tokio::join!(deployment.produce_until(&finished), async {
        let workers = deployment.upgrade().await;
        finished.set(true);
        workers
    });
    wait_until_consumed(database, topic, PARTITIONS).await;
    database.wait_for_count("handstamp.dead_letters WHERE reason = 'stored' AND closed_at IS NULL", 0).await;
    broker.wait_until_acknowledged().await;
    database.wait_for_count("handstamp.sink_outbox", 0).await;
    let ids: BTreeSet<_> = broker.sent().iter().map(|event| event["event_id"].to_string()).collect();
    let payments = events.iter().filter(|event| event.consumer == QUEUE).count();
    assert_eq!(
        ids.len(),
        payments + jobs.published.get(),
        "the sink must get one id per payment and SQL event"
    );
    jobs.assert_every_period_ran(database).await;
    database.wait_for_count("handstamp.timers WHERE schedule IS NULL", 0).await;
    wait_until_consumed(database, held_topic, PARTITIONS).await;
    database.wait_for_count("handstamp.dead_letters WHERE closed_at IS NULL", 0).await;
    let retried = database.count("handstamp.dead_letters WHERE reason IN ('failed', 'blocked')").await;
    println!("{retried} events were parked and retried");
    assert!(retried > 0, "no event was parked");
    assert_keys_kept_their_order(database).await;
    assert_eq!(
        database.call_prefixes("charges").await.len(),
        1,
        "both versions must give the provider the same keys"
    );
    stop(workers).await;

    let (mut old, mut new) = (database.applied(Released, "").await, database.applied(Current, "").await);
    let is_request = |key: &mut String| ENDPOINTS.iter().any(|consumer| key.starts_with(consumer));
    let answered = old.extract_if(.., is_request).count() + new.extract_if(.., is_request).count();
    println!("{} requests: {answered} applied", requests.get());
    assert_eq!(answered, requests.get(), "each request must apply once");
    for applied in [&mut old, &mut new] {
        applied.retain(|key| !key.starts_with(SCHEDULED));
    }
    let expected: BTreeSet<_> =
        events.iter().map(|event| format!("{}:{}", event.consumer, event.id)).collect();
    let applied: BTreeSet<_> = old.iter().chain(&new).cloned().collect();
    let (old, new) = (old.len(), new.len());
    let (lost, twice) = (expected.difference(&applied).count(), old + new - applied.len());
    let total = events.len();
    println!(
        "{total} events: {old} applied by the release, {new} by this version, {lost} lost, {twice} applied twice"
    );
    assert_eq!((lost, twice), (0, 0), "(lost, applied twice)");
    assert_eq!(applied.len(), expected.len(), "events were applied under unexpected keys");
    assert_eq!(
        database.count("handstamp.dead_letters WHERE closed_at IS NULL").await,
        0,
        "open dead letters"
    );
}

/// A key that one version blocked must also block the other version.
async fn assert_keys_kept_their_order(database: &Database) {
    for prefix in (0..PARTITIONS).map(|key| format!("shipments:{key}-")).chain(jobs::key_prefixes()) {
        let from = format!("applied WHERE idempotency_key LIKE '{prefix}%' ORDER BY id");
        let applied = database.column("idempotency_key", &from).await;
        assert!(!applied.is_empty() && applied.is_sorted(), "{prefix} is out of order: {applied:?}");
    }
}

async fn stop(workers: Vec<Server>) {
    for worker in workers {
        worker.stop().await;
    }
}

impl Deployment {
    /// Migrates under released workers, adds current workers, then restarts the released ones.
    async fn upgrade(&self) -> Vec<Server> {
        let old = self.start(Released).await;
        self.wait_for_progress(Released).await;
        self.send_requests("unmigrated", Released, &old).await;

        let before = self.database.count("handstamp.migrations").await;
        Current.migrate(&self.database).await;
        self.jobs.is_migrated.set(true);
        let after = self.database.count("handstamp.migrations").await;
        println!("migrated from schema version {before} to {after}");
        self.wait_for_progress(Released).await;
        self.send_requests("migrated", Released, &old).await;

        let mut workers = self.start(Current).await;
        self.wait_for_progress(Current).await;
        self.wait_for_progress(Released).await;
        self.send_requests("upgraded", Current, &workers).await;
        self.retry_requests("unmigrated", Released, &workers).await;
        self.retry_requests("migrated", Released, &workers).await;
        self.retry_requests("upgraded", Current, &old).await;

        stop(old).await;
        self.wait_for_progress(Current).await;

        workers.extend(self.start(Released).await);
        self.wait_for_progress(Released).await;
        self.wait_for_progress(Current).await;
        workers
    }

    /// Starts each kind of worker. The job worker comes last.
    async fn start(&self, build: Build) -> Vec<Server> {
        let Self { database, topic, broker, held_topic, .. } = self;
        vec![
            build.worker(database, topic).await,
            build.queue_worker(database, broker).await,
            build.held_worker(database, held_topic, broker).await,
            build.schedule_worker(database).await,
            build.note_worker(database, broker).await,
            build.job_worker(database, broker, "east").await,
        ]
    }

    async fn send_requests(&self, series: &str, build: Build, workers: &[Server]) {
        let worker = workers.last().expect("a job worker");
        for request in request_samples(series) {
            request.assert_applied(worker, build).await;
            self.requests.set(self.requests.get() + 1);
        }
    }

    /// Retries the requests that `author` answered, as a load balancer would, on the other version's workers.
    async fn retry_requests(&self, series: &str, author: Build, workers: &[Server]) {
        let worker = workers.last().expect("a job worker");
        for request in request_samples(series) {
            request.assert_replayed(worker, author).await;
            let status = request.with_other_body().send(worker).await.status;
            assert_eq!(status, 422, "another body with the key of {request:?}");
        }
    }

    /// Waits until `build` has applied more events with each handler.
    async fn wait_for_progress(&self, build: Build) {
        let queued = TIMED.into_iter().chain([QUEUE]).map(|consumer| (consumer, 1));
        let streamed = LOAD.into_iter().chain(queued).map(|(consumer, per_tick)| (consumer, 5 * per_tick));
        for (consumer, more) in streamed.chain(KEYED.map(|consumer| (consumer, 2))).chain([(SCHEDULED, 1)]) {
            let target = self.database.applied(build, consumer).await.len() + more;
            eventually(TIMEOUT, async || {
                let applied = self.database.applied(build, consumer).await.len();
                ensure!(applied >= target, "{build:?} applied {applied} {consumer}, expected {target}");
                Ok(())
            })
            .await;
        }
    }

    /// Produces events with two kinds of duplicates, and returns the distinct events.
    ///
    /// On every other tick, each event is copied to a second partition, so that workers race for it, and an
    /// earlier event is sent again. Events of the other ticks are sent once, so that a lost record shows.
    /// The queue delivers to all workers at once, so they race for each of its messages.
    async fn produce_until(&self, finished: &Cell<bool>) -> Vec<Event> {
        let (mut events, mut duplicated) = (Vec::new(), Vec::new());
        let mut partitions = (0..PARTITIONS).cycle();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut with_duplicates = false;
        let mut tick = 0;
        while !finished.get() {
            ticks.tick().await;
            let produced = events.len() + self.requests.get() + self.jobs.periods.get();
            if produced >= self.database.count("applied").await + MAX_BACKLOG {
                continue;
            }
            with_duplicates = !with_duplicates;
            let mut records = Vec::new();
            for consumer in
                LOAD.into_iter().flat_map(|(consumer, count)| std::iter::repeat_n(consumer, count))
            {
                let event = Event::new(consumer, &events.len().to_string());
                records.push(event.record());
                if with_duplicates {
                    duplicated.push(event.record());
                    records.extend([event.record(), duplicated[duplicated.len() / 2].clone()]);
                }
                events.push(event);
            }
            let records = records.into_iter().zip(&mut partitions).map(|(record, to)| record.partition(to));
            self.topic.produce_all(records).await;
            // Rotate, so that each handler gets events on every partition.
            partitions.next();
            let broker = &self.broker;
            let event = Event::new(QUEUE, &events.len().to_string());
            broker.publish(QUEUE, &event.queued("a"));
            events.push(event);
            let [reading, reminder] = TIMED.map(|consumer| Event::new(consumer, &tick.to_string()));
            broker.publish(reading.consumer, &reading.queued("a"));
            events.extend([reading, reminder]);
            events.push(self.produce_held(tick).await);
            if tick % TICKS_PER_JOB_ROUND == 0 {
                events.extend(self.jobs.produce(&self.database, tick / TICKS_PER_JOB_ROUND).await);
            }
            tick += 1;
        }
        events
    }

    /// Produces an event for one consumer of `held-worker` after another. Every seventh fails at first.
    async fn produce_held(&self, tick: i32) -> Event {
        let (topic, broker) = (&self.held_topic, &self.broker);
        let (consumer, is_queue) = match tick % 4 {
            0 => ("balances", false),
            1 => ("shipments", false),
            2 => ("deposits", true),
            _ => ("parcels", true),
        };
        let fault = if tick % 7 == 0 { FAULT } else { Duration::ZERO };
        let key = tick / 4 % PARTITIONS;
        let event = Event::failing_for(consumer, &format!("{key}-{tick:06}"), fault);
        if is_queue {
            broker.publish(consumer, &event.queued(&key.to_string()));
        } else {
            topic.produce(event.record().key(key.to_string()).partition(key)).await;
        }
        event
    }
}
