//! Random histories of a `sequence` under `order = key`: any arrival order, duplicates, every parking reason, replays and
//! drops. No version is skipped unless the operator drops its last copy, and no state is a dead end.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use handstamp::{Disposition, EventId, Message, Position, idempotent};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::{WaitingRow, transitions};
use proptest::prelude::RngExt as _;

use super::{Connection, Store, execute, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, random, run_alone};

const VERSIONS: i64 = 5;

/// The model produces `early`, `blocked`, `key` and `collision` from the messages themselves.
const REASONS: [Reason; 11] = [
    Reason::Failed,
    Reason::Rejected,
    Reason::Decode,
    Reason::Crashed,
    Reason::Stuck,
    Reason::Unknown,
    Reason::Late,
    Reason::Filter,
    Reason::Tombstone,
    Reason::Version,
    Reason::TransactionEnded,
];

#[idempotent(consumer = "ledger", key = header("event_id"), order = key, sequence(header("version"), per = message_key))]
async fn ledger(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO applied SELECT count(*), $1 FROM applied").bind(id).execute(conn).await.map(drop)
}

struct Model {
    database: Database<Store>,
    assigned: Assigned<Store>,
    handler: Consumer<Store>,
    offset: i64,
    entity: u64,
    /// Versions of which the operator dropped the only open copy.
    abandoned: BTreeSet<i64>,
}

impl Model {
    async fn new() -> Self {
        let (database, handler) = (new_database().await, Consumer::of::<ledger>(&()));
        execute(&database, "CREATE TABLE applied (number bigint, event text)").await;
        let assigned = Assigned::new(&database.pool, &handler).await;
        Self { database, assigned, handler, offset: 0, entity: 0, abandoned: BTreeSet::new() }
    }

    /// Delivers a version under the event id of `id`, parking it for a reason if one is given.
    async fn deliver(&mut self, version: i64, id: Option<i64>, reason: Option<Reason>) -> Disposition {
        let message = Message::builder().key(self.entity.to_string()).header("version", version.to_string());
        let message = id
            .iter()
            .fold(message, |message, id| message.header("event_id", format!("{}/{id}", self.entity)));
        let message =
            message.payload(version.to_string()).position(Position::new(TOPIC, 0, self.offset)).build();
        self.offset += 1;
        let task =
            reason.map_or(Task::Apply, |reason| Task::Park { reason, error: String::new(), attempts: 1 });
        self.assigned.run_task(&self.handler, &message, task).await.unwrap()
    }

    /// Runs the replays that are due, as a worker does.
    async fn work(&self) {
        let pool = &self.database.pool;
        while let Some(taken) =
            handstamp_tests::lease_next(pool, self.assigned.id, Duration::from_mins(9)).await
        {
            let letter = taken;
            let batch = Batch {
                coordination: None,
                attempt: 1,
                origin: Origin::replay(letter.id),
                task: Task::Apply,
                ..Batch::direct()
            };
            let result =
                run_alone(&self.handler, &Connections::of(pool), &letter.message(), &batch, pending()).await;
            if let Err(failure) = result
                && dead_letters::show(pool, letter.id).await.unwrap().reason != "early"
            {
                let reason =
                    failure.reason().filter(|reason| *reason == Reason::Resent).unwrap_or(Reason::Failed);
                transitions::replay_failed(pool, letter.id.into(), reason, "unusable", None).await.unwrap();
            }
        }
    }

    async fn open(&self) -> Vec<WaitingRow> {
        dead_letters::list(&self.database.pool, None, false, 99).await.unwrap()
    }

    async fn replay(&self, letters: &[WaitingRow]) {
        let selection =
            Selection { letters: letters.iter().map(|letter| letter.id).collect(), ..Selection::default() };
        replays::request(&self.database.pool, &selection).await.unwrap();
        self.work().await;
    }

    async fn drop_dead_letter(&mut self, letter: &WaitingRow) {
        let selection = Selection { letters: vec![letter.id], ..Selection::default() };
        replays::drop_letters(&self.database.pool, &selection).await.unwrap();
        if self.open().await.iter().all(|other| other.payload != letter.payload) {
            self.abandoned.insert(str::from_utf8(letter.payload.as_ref().unwrap()).unwrap().parse().unwrap());
        }
    }

    async fn applied(&self) -> Vec<i64> {
        let prefix = format!("{}/", self.entity);
        let events =
            sqlx::query_scalar("SELECT event FROM applied WHERE event LIKE $1 || '%' ORDER BY number")
                .bind(&prefix);
        let events: Vec<String> = events.fetch_all(&self.database.pool).await.unwrap();
        events.iter().filter_map(|id| id.strip_prefix(&prefix)?.parse().ok()).collect()
    }

    async fn run(&mut self, seed: u64) {
        (self.entity, self.abandoned) = (seed, BTreeSet::new());
        let mut rng = random(seed);
        let mut arrivals: Vec<_> =
            (1..=VERSIONS).chain((0..3).map(|_| rng.random_range(1..=VERSIONS))).collect();
        while !arrivals.is_empty() {
            let version = arrivals.swap_remove(rng.random_range(0..arrivals.len()));
            let id = match (rng.random_range(0..12), self.applied().await.first()) {
                (0, _) => None,
                (1, Some(&reused)) => Some(reused),
                _ => Some(version),
            };
            self.deliver(version, id, REASONS.get(rng.random_range(0..4 * REASONS.len())).copied()).await;
            let open = self.open().await;
            match (rng.random_range(0..5), open.get(rng.random_range(0..=open.len()))) {
                (0, Some(letter)) => self.drop_dead_letter(letter).await,
                (1, Some(letter)) => self.replay(std::slice::from_ref(letter)).await,
                (2, _) => self.work().await,
                _ => {}
            }
        }
        // The operator drops the messages that can never be applied, and replays the rest.
        for letter in self.open().await {
            if letter.event_key.is_none() || letter.reason == "collision" {
                self.drop_dead_letter(&letter).await;
            }
        }
        self.replay(&self.open().await).await;
        // A copy of a dropped message needs a decision of its own.
        let mut decided = BTreeSet::new();
        while let Some(copy) = self.open().await.into_iter().find(|letter| letter.reason == "resent") {
            assert!(decided.insert(copy.id), "seed {seed}: {copy:#?}");
            self.replay(&self.open().await).await;
        }
        assert_eq!(self.open().await.len(), 0, "seed {seed}: {:#?}", self.open().await);
        assert_eq!(
            self.deliver(VERSIONS + 1, Some(VERSIONS + 1), None).await,
            Disposition::Applied,
            "seed {seed}"
        );
        let applied = self.applied().await;
        assert!(applied.is_sorted_by(|a, b| a < b), "seed {seed}: {applied:?}");
        for version in 1..=VERSIONS {
            assert!(
                applied.contains(&version) || self.abandoned.contains(&version),
                "seed {seed} skipped {version}"
            );
        }
    }
}

#[tokio::test]
async fn no_history_skips_a_version_or_ends_in_a_dead_end() {
    let mut model = Model::new().await;
    for seed in 0..120 {
        model.run(seed).await;
    }
}

#[tokio::test]
async fn one_replay_applies_versions_that_were_blocked_out_of_order() {
    let mut model = Model::new().await;
    model.deliver(1, Some(1), Some(Reason::Failed)).await;
    let failed = model.open().await;
    for version in [3, 2] {
        model.deliver(version, Some(version), None).await;
    }
    model.replay(&failed).await;
    assert_eq!((model.applied().await, model.open().await.len()), (vec![1, 2, 3], 0));
}

#[tokio::test]
async fn a_replay_reports_stale_and_early_messages_as_such() {
    let mut model = Model::new().await;
    for version in [2, 5] {
        model.deliver(version, Some(version), None).await;
    }
    execute(&model.database, "UPDATE {versions} SET version = 3").await;
    let open = model.open().await;
    model.replay(&open).await;
    let tally = replays::progress(&model.database.pool, &[open[0].id, open[1].id]).await.unwrap();
    assert_eq!(tally, replays::ReplayProgress { stale: 1, early: 1, ..replays::ReplayProgress::default() });
}
