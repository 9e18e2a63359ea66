//! Random histories against a naive model: a job runs unless it is stuck itself, or follows such a job of its key.
//! The same holds for stored messages. A cancelled job never applies, and a paused consumer starts nothing.
//!
//! Meanwhile, each period of a schedule runs once, and external calls stay within their rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use handstamp::{Job, Problem, Schedule, Timer};
use handstamp_inbox::consumers::{self, pauses};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::jobs;
use handstamp_inbox::waiting::{WaitingRow, backlog};
use handstamp_tests::eventually;
use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use sqlx::Transaction;
use tokio::sync::Semaphore;

use super::super::timers::OUTBOX;
use super::super::{CONCURRENT_WRITERS, Store, execute, limited_calls, number, until_count};
use super::service::{Behaviour, Service, Work, tick};
use crate::database::WAIT_TIMEOUT;

const STEPS: usize = 40;
const POSTPONED: i64 = 20_000;
const ROWS_READ: &str =
    "SELECT sum(pg_stat_get_tuples_returned(oid))::int8 FROM pg_class WHERE relname LIKE 'dead\\_letters%'";

struct Model {
    service: Service,
    random: TestRng,
    /// The committed jobs and stored messages that were not dropped or cancelled.
    jobs: BTreeMap<u32, Work>,
    /// Jobs that follow this one in their key, although they may have run first: those below the number.
    late: BTreeMap<u32, u32>,
    uncommitted: Option<(Transaction<'static, Store>, Work)>,
    snapshot: Option<Transaction<'static, Store>>,
    /// A job or stored message that arrived after its consumer was paused, while that pause lasts.
    paused: Option<Work>,
    kills: u32,
    limited_calls: i64,
}

impl Model {
    fn is_stuck(&self, work: &Work) -> bool {
        !matches!(work.behaviour, Behaviour::Succeeds | Behaviour::FailsOnce | Behaviour::PostponesOnce)
            && !self.service.script.lock().unwrap().released.contains(&work.number)
    }

    /// Returns the jobs that must apply, and those that wait behind another.
    fn expected(&self) -> (Vec<Work>, Vec<Work>) {
        let (mut blocked_keys, mut runnable, mut behind) = (BTreeSet::new(), Vec::new(), Vec::new());
        for work in self.jobs.values() {
            let key = work.key.filter(|_| work.is_ordered);
            if key.is_some_and(|key| blocked_keys.contains(&key)) {
                behind.push(*work);
            } else if self.is_stuck(work) {
                blocked_keys.extend(key.filter(|_| !matches!(work.behaviour, Behaviour::Rejects)));
            } else {
                runnable.push(*work);
            }
        }
        (runnable, behind)
    }

    async fn submit(
        &mut self,
        count: u32,
        is_ordered: bool,
        key: Option<u32>,
        behaviour: Behaviour,
    ) -> Vec<Work> {
        let works = self.service.submit(count, is_ordered, key, behaviour).await;
        self.jobs.extend(works.iter().map(|work| (work.number, *work)));
        works
    }

    async fn store(&mut self, key: u32, behaviour: Behaviour) -> Work {
        let work = self.service.store(key, behaviour).await;
        self.jobs.insert(work.number, work);
        work
    }

    /// Stores a message that may fail, and a few behind it.
    async fn store_several(&mut self, key: u32) {
        let first = match self.random.random_range(0..6) {
            0 => Behaviour::FailsOnce,
            1 => Behaviour::PostponesOnce,
            2 => Behaviour::Rejects,
            3 if key == 4 => Behaviour::Postpones,
            _ => Behaviour::Succeeds,
        };
        self.store(key, first).await;
        for _ in 0..self.random.random_range(0..10) {
            self.store(key, Behaviour::Succeeds).await;
        }
    }

    /// Pauses or resumes a consumer, and waits until every worker knows.
    async fn set_paused(&self, consumer: &str, is_paused: bool) {
        let reason = is_paused.then_some("maintenance");
        assert!(pauses::set(&self.service.database.pool, consumer, reason).await.unwrap());
        eventually(WAIT_TIMEOUT, async || {
            for health in &self.service.health {
                let is_reported =
                    health.report().problems.iter().any(|it| matches!(it, Problem::Paused { .. }));
                ensure!(is_reported == is_paused, "{health:?}");
            }
            Ok(())
        })
        .await;
    }

    /// Waits for a new job of a consumer that is not paused, and for the backlog before it.
    async fn run_another_consumer(&mut self, paused: &str) {
        let other = self.submit(1, paused != "ordered", None, Behaviour::Succeeds).await[0].consumer();
        let (mut runnable, _) = self.expected();
        runnable.retain(|work| work.consumer() == other);
        self.service.until_applied(&runnable).await;
    }

    /// Pauses one consumer for the next steps.
    async fn pause(&mut self) {
        let consumer = ["ordered", "unordered", "stored"][self.random.random_range(0..3_usize)];
        self.set_paused(consumer, true).await;
        // Another consumer continues. Meanwhile, a search for work that began before the pause ends.
        self.run_another_consumer(consumer).await;
        self.paused = Some(if consumer == "stored" {
            // No other step uses this key, so nothing else blocks the message.
            self.store(5, Behaviour::Succeeds).await
        } else {
            self.submit(1, consumer == "ordered", None, Behaviour::Succeeds).await[0]
        });
    }

    async fn resume(&mut self) {
        let Some(work) = self.paused.take() else { return };
        self.run_another_consumer(work.consumer()).await;
        assert_eq!(self.service.calls(&[work]), 0, "{work:?} ran during a pause");
        self.set_paused(work.consumer(), false).await;
    }

    /// Cancels about half of the newest jobs, while the workers run them.
    async fn cancel(&mut self) {
        let pool = &self.service.database.pool;
        // A key's next job does not wait for a cancelled one to roll back, which would count as an overlap.
        let (mut spared, _) = self.expected();
        spared.retain(|work| work.consumer() == "ordered" && work.key.is_some());
        let waiting = Selection { reason: Some("stored".to_owned()), ..Selection::default() };
        let mut chosen = BTreeMap::new();
        for row in dead_letters::select(pool, &waiting, 200).await.unwrap() {
            let Ok(work) = row.message().json::<Work>() else { continue };
            // The rows depend on timing, so a random choice would change the seed's later steps.
            if work.number % 2 == 1 && spared.iter().all(|it| it.number != work.number) {
                chosen.insert(row.id, work);
            }
        }
        for id in jobs::cancel(pool, chosen.keys().copied().collect()).await.unwrap().ids {
            assert_ne!(chosen[&id].consumer(), "stored", "only jobs can be cancelled");
            self.jobs.remove(&chosen[&id].number);
        }
    }

    /// Ends any pause and waits for the runnable jobs. Checks that no other has run, and that each key ran in order.
    async fn settle(&mut self) {
        self.resume().await;
        let (runnable, _) = self.expected();
        self.service.until_applied(&runnable).await;
        let applied = self.service.applied().await;
        assert_eq!(applied.len(), runnable.len(), "a job ran twice, or out of turn");
        let mut last = BTreeMap::new();
        for work in applied.iter().map(|number| self.jobs[number]).filter(|work| work.is_ordered) {
            // A rejected job holds nothing, so its replay follows later ones.
            let Some(key) = work.key.filter(|_| !matches!(work.behaviour, Behaviour::Rejects)) else {
                continue;
            };
            let last = last.entry(key).or_insert(0);
            assert!(
                *last < self.late.get(&work.number).copied().unwrap_or(work.number),
                "{work:?} after {last}"
            );
            *last = work.number.max(*last);
        }
    }

    /// Waits until health sees what the model does: nothing to run, and the same jobs behind others.
    async fn check_health(&self) {
        let pool = &self.service.database.pool;
        for consumer in ["ordered", "stored"] {
            let id = consumers::get(pool, consumer).await.unwrap().id;
            let behind = self.expected().1.iter().filter(|work| work.consumer() == consumer).count() as u64;
            eventually(WAIT_TIMEOUT, async || {
                let sample = backlog::sample(pool, id).await?.backlog;
                ensure!(
                    sample.due.is_none() && sample.obstructed == behind,
                    "{behind} wait in {consumer}: {sample:?}"
                );
                Ok(())
            })
            .await;
        }
    }

    /// Replays or drops a rejected job, as an operator would.
    async fn resolve(&mut self) {
        let pool = &self.service.database.pool;
        let rejected = Selection { reason: Some("rejected".to_owned()), ..Selection::default() };
        let letters = dead_letters::select(pool, &rejected, 100).await.unwrap();
        let work = |letter: &WaitingRow| letter.message().json::<Work>().unwrap();
        let Some(letter) = letters.iter().rfind(|letter| self.is_stuck(&work(letter))) else { return };
        let selection = Selection { letters: vec![letter.id], ..Selection::default() };
        if self.random.random_bool(0.5) {
            self.service.release(&[work(letter)]);
            replays::request(pool, &selection).await.unwrap();
        } else {
            replays::drop_letters(pool, &selection).await.unwrap();
            self.jobs.remove(&work(letter).number);
        }
    }

    async fn begin_or_commit_late(&mut self, key: Option<u32>) {
        if let Some((transaction, work)) = self.uncommitted.take() {
            transaction.commit().await.unwrap();
            self.jobs.insert(work.number, work);
            self.late.insert(work.number, self.service.work(true, None, Behaviour::Succeeds).number);
        } else {
            let mut transaction = self.service.database.pool.begin().await.unwrap();
            let work = self.service.work(true, key, Behaviour::Succeeds);
            OUTBOX.submit(&mut transaction, work.job()).await.unwrap();
            self.uncommitted = Some((transaction, work));
        }
    }

    /// Sets the schedule, as a service does at each start, and submits more calls than one second allows.
    async fn add_timed_work(&mut self) {
        let connection = &mut *self.service.database.pool.acquire().await.unwrap();
        let timer = Timer::repeating("tick", Schedule::every(Duration::from_secs(1)), Job::new::<tick>(&()));
        OUTBOX.schedule(connection, timer).await.unwrap();
        if limited_calls::IS_SUPPORTED {
            OUTBOX.submit_all(connection, vec![Job::untyped("limited", &()); 15]).await.unwrap();
            self.limited_calls += 15;
        }
    }

    async fn check_timed_work(&self) {
        let database = &self.service.database;
        until_count(database, "(SELECT 1 FROM ticks LIMIT 2) AS first", 2).await;
        execute(database, "DELETE FROM {timers} WHERE name = 'tick'").await;
        until_count(database, "{dead_letters} WHERE consumer > 3", 0).await;
        let irregular =
            "SELECT count(*) FROM (SELECT due - lag(due) OVER (ORDER BY due) AS gap FROM ticks) AS gaps
                         WHERE gap <> 1000";
        assert_eq!(number(database, irregular).await, 0, "a period was lost or repeated");
        assert_eq!(number(database, "SELECT count(*) FROM starts").await, self.limited_calls);
        // A busy machine can delay a start in each process after its permit.
        let crowded = "SELECT count(*) FROM (SELECT at - lag(at, 12) OVER (ORDER BY at) AS gap FROM starts) AS gaps WHERE gap < 1000";
        assert_eq!(number(database, crowded).await, 0, "calls exceeded their limit");
    }

    async fn step(&mut self) {
        let (is_ordered, key) = (self.random.random_bool(0.7), self.random.random_range(0..5));
        let key = (key > 0).then_some(key);
        match self.random.random_range(0..21) {
            0 | 1 => drop(self.submit(1, is_ordered, key, Behaviour::FailsOnce).await),
            2 => drop(self.submit(1, is_ordered, key, Behaviour::PostponesOnce).await),
            3 | 4 => drop(self.submit(1, is_ordered, key, Behaviour::Rejects).await),
            5 => drop(self.submit(1, is_ordered, key.filter(|key| *key == 4), Behaviour::Postpones).await),
            6 | 7 => self.resolve().await,
            8 | 9 if CONCURRENT_WRITERS => self.begin_or_commit_late(key).await,
            10 if self.snapshot.take().is_none() && CONCURRENT_WRITERS => {
                let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
                self.snapshot = Some(self.service.database.pool.begin_with(begin).await.unwrap());
            }
            // A third crash would park a job.
            11 if self.kills < 2 => {
                self.kills += 1;
                self.submit(50, is_ordered, key, Behaviour::Succeeds).await;
                self.service.kill().await;
                self.service.start().await;
                self.service.start().await;
            }
            12 => self.settle().await,
            13 => self.add_timed_work().await,
            14..=16 => self.store_several(key.unwrap_or(0)).await,
            17 if self.paused.is_some() => self.resume().await,
            17 => self.pause().await,
            18 => {
                self.submit(40, is_ordered, key, Behaviour::Succeeds).await;
                self.cancel().await;
            }
            _ => {
                let count = self.random.random_range(1..60);
                self.submit(count, is_ordered, key, Behaviour::Succeeds).await;
            }
        }
    }

    /// One worker is busy with a slow job, after quick ones. The other runs the rest.
    async fn slow_job(&mut self) {
        self.submit(200, false, None, Behaviour::Succeeds).await;
        self.settle().await;
        let slow = self.submit(1, false, None, Behaviour::Hangs).await;
        self.service.until_called(&slow, 1).await;
        for _ in 0..10 {
            self.submit(10, false, None, Behaviour::Succeeds).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.settle().await;
        self.service.release(&slow);
    }

    /// Healthy jobs follow one tenant's failing ones.
    async fn failing_tenant(&mut self, key: Option<u32>) {
        let failing = self.service.submit(3_000, false, key, Behaviour::Fails).await;
        let before = self.service.calls(&failing);
        self.submit(5, false, key.map(|key| key + 1), Behaviour::Succeeds).await;
        self.settle().await;
        let calls = self.service.calls(&failing) - before;
        assert!(calls < 1_000, "the healthy jobs waited for {calls} failures");
        execute(&self.service.database, &format!(
            "DELETE FROM {{dead_letters}} WHERE id IN (SELECT id FROM {{dead_letters}} ORDER BY id DESC LIMIT {})",
            failing.len()
        ))
        .await;
    }

    /// Idle workers read few of the messages that are postponed.
    async fn idle_beside_postponed(&mut self) {
        let database = &self.service.database;
        let before = number(database, ROWS_READ).await;
        // Without the lock, each poll would step over the uncommitted rows. The statistics make the primary key look like a
        // good way to the other consumers' rows.
        execute(database, &format!(
            "LOCK {{dead_letters}};
             INSERT INTO {{dead_letters}} (consumer, reason, error, attempts, source, payload_digest, headers, replay_at)
             SELECT 2, 'stored', '', 0, 'queue', int4send(n), '', now() + interval '1 day'
             FROM generate_series(1, {POSTPONED}) AS n;
             ANALYZE {{dead_letters}}"
        ))
        .await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        // Two monitors in each of the two workers count them once.
        let read = number(database, ROWS_READ).await - before;
        assert!(read < 6 * POSTPONED, "idle workers read {read} rows");
    }
}

async fn history(seed: u8, finale: impl AsyncFnOnce(&mut Model)) {
    // A history keeps SQLite's only writer busy. Beside the others, it gets so little CPU time that its submissions time out.
    static RUNNING: Semaphore = Semaphore::const_new(if CONCURRENT_WRITERS { 4 } else { 1 });
    let _permit = RUNNING.acquire().await.unwrap();
    let seed = std::env::var("SEED").map_or(seed, |seed| seed.parse().unwrap());
    let mut model = Model {
        service: Service::new().await,
        random: TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
        jobs: BTreeMap::new(),
        late: BTreeMap::new(),
        uncommitted: None,
        snapshot: None,
        paused: None,
        kills: 0,
        limited_calls: 0,
    };
    model.service.start().await;
    model.service.start().await;
    model.add_timed_work().await;
    for _ in 0..std::env::var("STEPS").map_or(STEPS, |steps| steps.parse().unwrap()) {
        model.step().await;
    }
    if model.uncommitted.is_some() {
        model.begin_or_commit_late(None).await;
    }
    model.settle().await;
    model.check_health().await;
    model.check_timed_work().await;
    model.snapshot = None;
    finale(&mut model).await;
    model.settle().await;
    model.service.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_worker_leaves_jobs_to_the_other() {
    // A slow job holds SQLite's only writer.
    history(1, async |model| {
        if CONCURRENT_WRITERS {
            model.slow_job().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_jobs_pass_failing_ones_without_keys() {
    history(2, async |model| model.failing_tenant(None).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_keys_pass_a_failing_one() {
    history(3, async |model| model.failing_tenant(Some(10)).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_workers_read_no_postponed_messages() {
    // Only PostgreSQL counts the rows that it reads.
    history(4, async |model| {
        if CONCURRENT_WRITERS {
            model.idle_beside_postponed().await;
        }
    })
    .await;
}
