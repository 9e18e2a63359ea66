//! Inbox size over many retention windows of inserts and pruning.

use std::fmt;

use anyhow::{Result, anyhow};
use clap::Args;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::retention::days::Day;
use handstamp_inbox::retention::days::tables;
use handstamp_inbox::retention::{Sweep, now};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};
use uuid::Uuid;

use super::database::BenchDatabase;
use super::output::{Output, Progress, Table};
use crate::services;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Keys per retention window.
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// The number of windows to simulate.
    #[arg(long, default_value_t = 12)]
    windows: u32,
    #[command(flatten)]
    output: Output,
}

/// An id that no other consumer uses.
const CONSUMER: ConsumerId = ConsumerId(1);
/// The days per window. Keys are pruned once a day.
const DAYS: u32 = 8;
const DAY: i64 = 86_400;
/// Keys in one transaction.
const BATCH: usize = 500;
/// The baseline window: the first one that starts full.
const FULL: usize = 2;
const MAX_RATIO: f64 = 1.25;

/// The key type and the inbox layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    UuidV4,
    UuidV7,
    UuidV7ByDay,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UuidV4 => "UUIDv4",
            Self::UuidV7 => "UUIDv7",
            Self::UuidV7ByDay => "UUIDv7, by day",
        })
    }
}

/// The inbox's size at the end of a window.
#[derive(Clone, Copy, Debug, Serialize)]
struct Size {
    keys: i64,
    heap: i64,
    index: i64,
}

impl Size {
    fn bytes(self) -> i64 {
        self.heap + self.index
    }
}

#[derive(Serialize)]
struct SizeHistory {
    kind: Kind,
    windows: Vec<Size>,
    forgotten: u64,
    vacuums: u64,
    /// The largest later size, relative to the first full window.
    ratio: f64,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let mut histories = Vec::new();
    for kind in [Kind::UuidV4, Kind::UuidV7, Kind::UuidV7ByDay] {
        let bench_db = BenchDatabase::open().await?;
        let pool = PgPoolOptions::new().max_connections(2).connect(&bench_db.url()).await?;
        let line = Progress::default().line(&kind.to_string(), arguments.keys * u64::from(arguments.windows));
        histories.push(follow(&pool, kind, arguments, &line).await?);
        line.finish_and_clear();
    }
    report(arguments, &histories)?;
    Ok(histories
        .iter()
        .flat_map(|history| failures(&history.windows, history.forgotten, history.kind))
        .collect())
}

/// Simulates days of inserts and pruning. The last day is today, so no clock has to be changed.
async fn follow(pool: &PgPool, kind: Kind, arguments: &Arguments, line: &ProgressBar) -> Result<SizeHistory> {
    prepare(pool).await?;
    let today = now(pool).await.map_err(|error| anyhow!("{error}"))?;
    let days = i64::from(arguments.windows * DAYS);
    let keys = arguments.keys / u64::from(DAYS);
    let mut vacuum = Vacuum::default();
    let (mut windows, mut forgotten) = (Vec::new(), 0);
    for passed in 0..days {
        let at = today.before((days - 1 - passed) * DAY);
        come(pool, kind, keys, at).await?;
        let deleted = forget(pool, kind, at.before(i64::from(DAYS) * DAY)).await?;
        forgotten += deleted;
        line.inc(keys);
        if kind != Kind::UuidV7ByDay {
            vacuum.after(pool, deleted).await?;
        }
        if (passed + 1) % i64::from(DAYS) == 0 {
            windows.push(measure(pool, kind).await?);
        }
    }
    let ratio = ratio(&windows);
    Ok(SizeHistory { kind, windows, forgotten, vacuums: vacuum.runs, ratio })
}

async fn prepare(pool: &PgPool) -> Result<()> {
    sqlx::query(
        "INSERT INTO handstamp.consumers (id, name, key_definition, handler) VALUES ($1, 'windows', '', '')",
    )
    .bind(CONSUMER.0)
    .execute(pool)
    .await?;
    // `Vacuum` replaces autovacuum at reproducible points, because a window of seconds is shorter than its nap time.
    sqlx::query("ALTER TABLE handstamp.inbox SET (autovacuum_enabled = false)").execute(pool).await?;
    Ok(())
}

/// Claims one day's keys as a worker claims a batch, but with a simulated time.
async fn come(pool: &PgPool, kind: Kind, keys: u64, at: ProcessedAt) -> Result<()> {
    if kind == Kind::UuidV7ByDay {
        let mut connection = pool.acquire().await?;
        tables::make_day::<Postgres>(&mut connection, CONSUMER, Day::stamped(at)).await?;
    }
    let claim = match kind {
        Kind::UuidV4 | Kind::UuidV7 => {
            "INSERT INTO handstamp.inbox (at, consumer, key, fingerprint) SELECT $1, $2, key, 1
             FROM unnest($3::bytea[]) AS key ORDER BY key ON CONFLICT DO NOTHING"
        }
        Kind::UuidV7ByDay => {
            "INSERT INTO handstamp.inbox_by_day (at, consumer, key, fingerprint) SELECT $1, $2, key, 1
             FROM unnest($3::bytea[]) AS key ORDER BY key ON CONFLICT DO NOTHING"
        }
    };
    let all: Vec<_> = (0..keys).map(|number| key(kind, at, number)).collect();
    for batch in all.chunks(BATCH) {
        sqlx::query(claim).bind(at.0).bind(CONSUMER.0).bind(batch).execute(pool).await?;
    }
    Ok(())
}

/// Returns a stored key: the kind byte, then the UUID.
fn key(kind: Kind, at: ProcessedAt, number: u64) -> Vec<u8> {
    // Use only the random part, which suffices for either UUID version.
    let random = Uuid::now_v7().as_u128();
    let random = random.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) ^ random.rotate_left(64);
    let day = u64::try_from(at.unix()).unwrap_or_default() / 86_400 * 86_400_000;
    let uuid = match kind {
        Kind::UuidV4 => (random & !(0xf << 76)) | 4 << 76,
        Kind::UuidV7 | Kind::UuidV7ByDay => {
            u128::from(day + number) << 80 | 7 << 76 | (random & ((1 << 76) - 1))
        }
    };
    [&[1][..], &uuid.to_be_bytes()].concat()
}

/// Prunes with handstamp's own code, and returns the number of keys deleted.
async fn forget(pool: &PgPool, kind: Kind, horizon: ProcessedAt) -> Result<u64> {
    let mut deleted = 0;
    if kind == Kind::UuidV7ByDay {
        let mut transaction = pool.begin().await?;
        for day in tables::days::<Postgres>(&mut transaction, CONSUMER).await? {
            if let Some(closed) =
                tables::close_day::<Postgres>(&mut transaction, CONSUMER, day, horizon).await?
            {
                tables::empty_day::<Postgres>(&mut transaction, CONSUMER, day).await?;
                tables::drop_day::<Postgres>(&mut transaction, CONSUMER, day).await?;
                deleted += closed.keys;
            }
        }
        transaction.commit().await?;
        return Ok(deleted);
    }
    let mut sweep = Sweep::new(pool, CONSUMER, horizon);
    loop {
        let batch = sweep.next_batch().await.map_err(|error| anyhow!("{error}"))?;
        deleted += batch.deleted;
        if batch.finished {
            return Ok(deleted);
        }
    }
}

/// Vacuums when autovacuum would with the default settings, ignoring its nap time.
#[derive(Default)]
struct Vacuum {
    dead: i64,
    runs: u64,
}

impl Vacuum {
    async fn after(&mut self, pool: &PgPool, deleted: u64) -> Result<()> {
        self.dead += i64::try_from(deleted)?;
        let known: f32 =
            sqlx::query_scalar("SELECT reltuples FROM pg_class WHERE oid = 'handstamp.inbox'::regclass")
                .fetch_one(pool)
                .await?;
        // autovacuum_vacuum_threshold and autovacuum_vacuum_scale_factor
        if float(self.dead) > 50.0 + 0.2 * f64::from(known.max(0.0)) {
            sqlx::query("VACUUM (ANALYZE) handstamp.inbox").execute(pool).await?;
            *self = Self { dead: 0, runs: self.runs + 1 };
        }
        Ok(())
    }
}

async fn measure(pool: &PgPool, kind: Kind) -> Result<Size> {
    let (keys, heap, index) = sqlx::query_as(match kind {
        Kind::UuidV7ByDay => {
            "SELECT (SELECT count(*) FROM handstamp.inbox_by_day), sum(pg_table_size(relid))::int8,
                    sum(pg_indexes_size(relid))::int8 FROM pg_partition_tree('handstamp.inbox_by_day')"
        }
        Kind::UuidV4 | Kind::UuidV7 => {
            "SELECT count(*), pg_table_size('handstamp.inbox'), pg_indexes_size('handstamp.inbox') FROM handstamp.inbox"
        }
    })
    .fetch_one(pool)
    .await?;
    Ok(Size { keys, heap, index })
}

/// Returns the largest later size, relative to the first full window.
fn ratio(windows: &[Size]) -> f64 {
    let Some((full, later)) = windows.get(FULL - 1..).and_then(<[_]>::split_first) else { return f64::NAN };
    let largest = later.iter().map(|size| size.bytes()).max();
    largest.map_or(f64::NAN, |largest| float(largest) / float(full.bytes()))
}

#[expect(clippy::cast_precision_loss, reason = "only for display")]
fn float(count: i64) -> f64 {
    count as f64
}

/// Returns the evidence that storage does not stay flat.
fn failures(windows: &[Size], forgotten: u64, kind: Kind) -> Vec<String> {
    let mut failures = Vec::new();
    if windows.len() <= FULL {
        failures.push(format!("{kind}: {} windows are too few to compare", windows.len()));
    }
    if forgotten == 0 {
        failures.push(format!("{kind}: no keys were pruned"));
    }
    let ratio = ratio(windows);
    if ratio.is_nan() || ratio > MAX_RATIO {
        failures.push(format!(
            "{kind}: storage has grown to {ratio:.2} times that of a full window, limit {MAX_RATIO}"
        ));
    }
    failures
}

fn report(arguments: &Arguments, histories: &[SizeHistory]) -> Result<()> {
    let mut table = Table::with_head(["window", "keys", "table MiB", "index MiB", "vs first full window"]);
    let mib = |bytes: i64| format!("{:.1}", float(bytes) / f64::from(1 << 20));
    for history in histories {
        let full = history.windows.get(FULL - 1).map_or(f64::NAN, |size| float(size.bytes()));
        for (number, size) in (1..).zip(&history.windows) {
            table.add([
                format!("{} {number}", history.kind),
                size.keys.to_string(),
                mib(size.heap),
                mib(size.index),
                format!("{:.2}", float(size.bytes()) / full),
            ]);
        }
        let met = if history.ratio <= MAX_RATIO { "met" } else { "not met" };
        table.add([
            format!("{}: at most {MAX_RATIO}: {met}", history.kind),
            format!("{} forgotten", history.forgotten),
            format!("{} vacuums", history.vacuums),
            String::new(),
            format!("{:.2}", history.ratio),
        ]);
    }
    let result = json!({
        "experiment": "windows",
        "keys_per_window": arguments.keys,
        "windows": arguments.windows,
        "sweeps_per_window": DAYS,
        "courses": histories,
        "at_most": MAX_RATIO,
    });
    arguments.output.print(&[result], &table)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn windows(heaps: &[i64]) -> Vec<Size> {
        heaps.iter().map(|heap| Size { keys: 1, heap: *heap, index: 0 }).collect()
    }

    fn found(heaps: &[i64], forgotten: u64) -> usize {
        failures(&windows(heaps), forgotten, Kind::UuidV7).len()
    }

    #[test]
    fn growth_within_a_quarter_counts_as_flat() {
        assert_eq!(found(&[50, 100, 125, 90, 100], 1), 0);
        assert_eq!(found(&[50, 100, 126, 90, 100], 1), 1);
        assert_eq!(found(&[10, 100, 101, 150], 1), 1);
    }

    #[test]
    fn an_inconclusive_run_fails() {
        assert_eq!(found(&[50, 100, 100], 0), 1, "nothing was forgotten");
        assert_eq!(found(&[50, 100], 1), 2, "there is nothing to compare");
        assert_eq!(found(&[], 1), 2);
    }

    #[test]
    fn keys_have_the_requested_version_and_day() {
        let at = ProcessedAt(200_000_000);
        for (kind, version) in [(Kind::UuidV4, 4), (Kind::UuidV7, 7), (Kind::UuidV7ByDay, 7)] {
            let keys = [key(kind, at, 5), key(kind, at, 5)];
            assert_ne!(keys[0], keys[1]);
            assert_eq!((keys[0].len(), keys[0][0], keys[0][7] >> 4), (17, 1, version));
            assert_eq!(version == 7, Day::of_stored(&keys[0]) == Some(Day::stamped(at)));
        }
    }
}
