//! The load that needs no broker: keyed jobs from both versions, jobs and events from SQL, and a schedule.

use std::cell::Cell;

use crate::harness::build::Build::{Current, Released};
use crate::harness::build::run;
use crate::harness::database::Database;
use crate::harness::events::Event;

/// The handlers of keyed jobs: those that programs submit, and those that SQL submits.
pub const KEYED: [&str; 2] = ["statements", "notes"];
/// The handler whose attribute declares a daily schedule.
pub const SCHEDULED: &str = "digests";
const KEYS: [&str; 2] = ["a", "b"];
const DAY_MS: i64 = 86_400_000;
const SCHEDULE: &str = "schedule = 'every 86400000' AND name = ''";

#[derive(Default)]
pub struct JobLoad {
    /// Whether the current version can run, and submit too.
    pub is_migrated: Cell<bool>,
    /// How many periods have become due.
    pub periods: Cell<usize>,
    /// How many events SQL has published to the sink.
    pub published: Cell<usize>,
}

impl JobLoad {
    /// Submits a job for each key from a program and from SQL, and makes a period due. Returns the jobs.
    pub async fn produce(&self, database: &Database, round: i32) -> Vec<Event> {
        let registered = "handstamp.consumers WHERE name IN ('statements', 'notes')";
        if database.count(registered).await < KEYED.len() {
            return Vec::new();
        }
        let ids = KEYS.map(|key| format!("{key}-{round:06}"));
        // The other version repeats each submission, which must add nothing.
        let builds = if round % 2 == 0 { [Released, Current] } else { [Current, Released] };
        for build in builds.into_iter().filter(|build| matches!(build, Released) || self.is_migrated.get()) {
            run(build.service(database, &["submit", &ids.join(" ")])).await;
        }
        for (key, id) in KEYS.iter().zip(&ids) {
            let submit = format!("SELECT handstamp.submit('notes', 'text', '{id}', '{key}')");
            let publish =
                format!("SELECT handstamp.publish('notes', 'text', '{id}', '{key}', via => 'archive')");
            database.execute(&format!("{submit}; {publish}")).await;
            database.execute(&submit).await;
            self.published.update(|count| count + 1);
        }
        self.pass_a_day(database).await;
        let jobs = |id: &String| [Event::new(KEYED[0], id), Event::new(KEYED[1], &format!("{id} text -"))];
        ids.iter().flat_map(jobs).collect()
    }

    /// Moves the schedule's clock as the test kit does, once the last period has run.
    async fn pass_a_day(&self, database: &Database) {
        if database.count(&format!("handstamp.timers WHERE {SCHEDULE}")).await == 1
            && due_times(database).await.len() == self.periods.get()
        {
            let change = format!("ahead_ms = ahead_ms + {DAY_MS}, next_ms = next_ms - {DAY_MS}");
            database.execute(&format!("UPDATE handstamp.timers SET {change} WHERE {SCHEDULE}")).await;
            self.periods.update(|count| count + 1);
        }
    }

    /// Waits for the last period, and checks that each ran once and in order.
    pub async fn assert_every_period_ran(&self, database: &Database) {
        let runs = format!("applied WHERE idempotency_key LIKE '{SCHEDULED} %'");
        database.wait_for_count(&runs, self.periods.get()).await;
        let due = due_times(database).await;
        println!("{} periods", due.len());
        assert!(due.array_windows().all(|[earlier, later]| later - earlier == DAY_MS), "{due:?}");
    }
}

async fn due_times(database: &Database) -> Vec<i64> {
    let runs = format!("applied WHERE idempotency_key LIKE '{SCHEDULED} %' ORDER BY id");
    let times = database.column("split_part(idempotency_key, '=', 2)", &runs).await;
    times.iter().map(|time| time.parse().expect("a time")).collect()
}

/// Returns the prefix of each job key's effects.
pub fn key_prefixes() -> impl Iterator<Item = String> {
    KEYED.into_iter().flat_map(|consumer| KEYS.map(|key| format!("{consumer}:{key}-")))
}
