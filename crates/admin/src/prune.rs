use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use sqlx::Pool;

use super::brokers::{Brokers, Kafka};
use super::error::CliError;
use super::utc::utc;
use super::{database, output};
use handstamp_core::duration;
use handstamp_flow::{KafkaAnswer, PruneDecision};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::pruning::CatchUpStatus;
use handstamp_inbox::consumers::queues::NO_PARTITION;
use handstamp_inbox::consumers::{self, progress};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::keys::layout::{self, InboxLayout};
use handstamp_inbox::retention;
use handstamp_inbox::retention::{Horizon, Pass, SweepLease, Window, expiry};

/// Delete expired event keys and erase expired dead letters now, without throttling
///
/// Workers prune automatically. A consumer that reads Kafka keeps its keys unless you pass --brokers. A consumer
/// without `retention` keeps its keys unless it is named.
#[derive(Debug, Args)]
pub(super) struct Prune {
    /// Only this consumer
    consumer: Option<String>,
    /// Prune event keys older than this, such as 30d or 48h; must be at least the consumer's `retention`
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    older_than: Option<Duration>,
    #[command(flatten)]
    brokers: Brokers,
    /// Archive daily tables (`inbox = by_day`) to this directory before dropping them
    #[arg(long, value_name = "FOLDER")]
    archive_in: Option<PathBuf>,
    /// Drop daily tables without archiving them
    #[arg(long, conflicts_with = "archive_in")]
    no_archive: bool,
    /// Count what has expired without changing it
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The result of pruning one consumer's keys.
struct Pruned {
    consumer: String,
    window: Window,
    horizon: Horizon,
    keys: u64,
}

impl database::Command for Prune {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        crate::logs::install();
        let Self { consumer, older_than, brokers, archive_in, no_archive, dry_run, json } = self;
        let older_than = older_than.map(Window::new).transpose()?;
        let kafka = brokers.kafka()?;
        let selected = match &consumer {
            Some(name) => vec![consumers::get(pool, name).await?],
            None => consumers::list(pool).await?,
        };
        let periods = expiry::periods(pool).await?;
        let mut windows = Vec::new();
        for one in &selected {
            match window(pool, one, older_than, consumer.is_some()).await? {
                Some(window) => windows.push((one.clone(), window)),
                None if consumer.is_some() && !periods.contains_key(&one.id) => {
                    return Err(no_retention(&one.name));
                }
                None => {}
            }
        }
        let daily = windows.iter().find(|(consumer, _)| is_by_day(consumer));
        if let (Some((consumer, _)), None, false, false) = (daily, &archive_in, no_archive, dry_run) {
            return Err(CliError::failed(format!(
                "consumer `{}` uses daily tables, which its workers may archive; pass --archive-in FOLDER \
                 or --no-archive",
                consumer.name
            )));
        }
        let mut erased = BTreeMap::new();
        for Consumer { id, name, .. } in selected {
            let Some(period) = periods.get(&id) else { continue };
            let letters = if dry_run {
                expiry::count(pool, id, *period).await?
            } else {
                expiry::sweep(pool, id, false).await?
            };
            erased.insert(name, letters);
        }
        let mut pruned = Vec::new();
        for (consumer, window) in windows {
            pruned.push(
                if kafka.is_none()
                    && let Some(horizon) = horizon_without_brokers(pool, &consumer, window).await?
                {
                    // An empty sweep would postpone the workers' next one.
                    Pruned { consumer: consumer.name, window, horizon, keys: 0 }
                } else if dry_run {
                    count(pool, consumer, window, kafka.as_ref()).await?
                } else {
                    prune(pool, consumer, window, kafka.as_ref(), archive_in.as_deref()).await?
                },
            );
        }
        if json {
            output::json(&documents(&pruned, erased, dry_run))
        } else {
            print(&pruned, &erased, dry_run)
        }
    }
}

/// Returns one object per consumer. `erased` counts the expired dead letters of those that have a period.
fn documents(pruned: &[Pruned], mut erased: BTreeMap<String, u64>, dry_run: bool) -> Vec<Value> {
    let mut documents = Vec::new();
    for one in pruned {
        documents.push(one.document(dry_run, erased.remove(&one.consumer).unwrap_or(0)));
    }
    documents.extend(erased.into_iter().map(|(consumer, letters)| {
        json!({
            "consumer": consumer,
            "window_seconds": null,
            "horizon": null,
            "dry_run": dry_run,
            "keys": 0,
            "erased_letters": letters,
            "held_back_by": null,
        })
    }));
    documents
}

fn print(pruned: &[Pruned], erased: &BTreeMap<String, u64>, dry_run: bool) -> Result<(), CliError> {
    for (consumer, letters) in erased {
        let verb = if dry_run { "would erase" } else { "erased" };
        output::text(format_args!("{verb} {letters} expired dead letter(s) of `{consumer}`"))?;
    }
    if pruned.is_empty() && !erased.is_empty() {
        return Ok(());
    }
    let verb = if dry_run { "would prune" } else { "pruned" };
    let mut table = output::table(["consumer", "retention", "cutoff", verb, "slowest source"]);
    table.add_rows(pruned.iter().map(Pruned::cells));
    let empty = "no consumer has a retention period; set `retention` on a handler, or name a consumer and pass \
         --older-than";
    output::table_or(&table, empty)
}

/// Returns the retention window to apply, or `None` to keep all keys. `older_than` overrides unlimited retention only
/// if the operator named the consumer.
async fn window<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    older_than: Option<Window>,
    is_named: bool,
) -> Result<Option<Window>, CliError> {
    let record = retention::record(pool, consumer.id).await?;
    let recorded = record.and_then(|record| record.window.map(Window::recorded));
    match (older_than, recorded) {
        (Some(requested), Some(recorded)) if requested < recorded => Err(CliError::failed(format!(
            "consumer `{}` retains keys for {}; pass --older-than '{}' or more, or first start a worker with \
             a shorter `retention`",
            consumer.name,
            duration::exact(recorded.span()),
            duration::exact(recorded.span()),
        ))),
        (_, None) if !is_named => Ok(None),
        (requested, recorded) => Ok(requested.or(recorded)),
    }
}

fn no_retention(consumer: &str) -> CliError {
    CliError::failed(format!(
        "consumer `{consumer}` has no `retention` and keeps keys indefinitely; pass --older-than to prune \
         anyway"
    ))
}

/// Returns a cutoff that keeps every key, if the consumer has Kafka progress. Only the brokers know whether its topics
/// have partitions that no worker has read.
async fn horizon_without_brokers<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    window: Window,
) -> Result<Option<Horizon>, CliError> {
    let row = progress::list(pool).await?.into_iter().find(|row| row.consumer == consumer.name);
    if PruneDecision::after(KafkaAnswer::NotAsked { has_progress: row.is_some() }) == PruneDecision::Prune {
        return Ok(None);
    }
    let unknown = row.map(|row| CatchUpStatus {
        partition: row.progress.partition,
        caught_up_at: None,
        behind_since: None,
    });
    Ok(Some(retention::horizon(pool, consumer.id, window, unknown.into_iter().collect()).await?))
}

async fn count<DB: Store>(
    pool: &Pool<DB>,
    consumer: Consumer,
    window: Window,
    kafka: Option<&Kafka>,
) -> Result<Pruned, CliError> {
    let horizon = if let Some(kafka) = kafka {
        let (mut lease, sweeper) = acquire_lease(pool, &consumer).await?;
        let marked = mark(&mut lease, kafka, consumer.topics.clone()).await;
        let horizon = lease.horizon(window).await;
        let _released = Pass::release_lease(pool, consumer.id, &sweeper).await;
        marked?;
        horizon?
    } else {
        retention::horizon(pool, consumer.id, window, Vec::new()).await?
    };
    let keys = if is_by_day(&consumer) {
        retention::count_days(pool, consumer.id, horizon.processed_at()).await?
    } else {
        retention::count(pool, consumer.id, horizon.processed_at()).await?
    };
    Ok(Pruned { consumer: consumer.name, window, horizon, keys })
}

async fn prune<DB: Store>(
    pool: &Pool<DB>,
    consumer: Consumer,
    window: Window,
    kafka: Option<&Kafka>,
    archive: Option<&Path>,
) -> Result<Pruned, CliError> {
    let by_day = is_by_day(&consumer);
    let (mut lease, sweeper) = acquire_lease(pool, &consumer).await?;
    let Consumer { id, name, topics, .. } = consumer;
    let done = async {
        if let Some(kafka) = kafka {
            mark(&mut lease, kafka, topics).await?;
        }
        let finished = if by_day {
            let pass =
                lease.begin_days(&name, Some(window), None).await?.ok_or_else(|| no_retention(&name))?;
            pass.archived_in(archive.map(Path::to_owned)).finish().await?
        } else {
            let pass = lease.begin(Some(window), None).await?.ok_or_else(|| no_retention(&name))?;
            pass.finish(false).await?
        };
        finished.ok_or_else(|| lease_busy(&name))
    };
    let report = match done.await {
        Ok(report) => report,
        Err(error) => {
            // Return the original error even if the release fails: the lease expires on its own.
            let _released = Pass::release_lease(pool, id, &sweeper).await;
            return Err(error);
        }
    };
    Ok(Pruned { consumer: name, window, horizon: report.horizon, keys: report.deleted })
}

/// Acquires the consumer's sweep lease, and returns it with the holder's name.
async fn acquire_lease<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer,
) -> Result<(SweepLease<DB>, Arc<str>), CliError> {
    let sweeper: Arc<str> = format!("handstamp prune, process {}", std::process::id()).into();
    if retention::record(pool, consumer.id).await?.is_none() {
        retention::declare(pool, consumer.id, None).await?;
    }
    let lease = SweepLease::take(pool, consumer.id, &sweeper, true).await?;
    Ok((lease.map_err(|_| lease_busy(&consumer.name))?, sweeper))
}

fn lease_busy(consumer: &str) -> CliError {
    CliError::failed(format!(
        "another process is pruning `{consumer}`; retry when it finishes, or in two minutes if it crashed"
    ))
}

/// Fetches end offsets from Kafka and records how far each partition has caught up.
#[cfg(feature = "kafka")]
async fn mark<DB: Store>(
    lease: &mut SweepLease<DB>,
    kafka: &Kafka,
    topics: Vec<String>,
) -> Result<(), CliError> {
    let (kafka, partitions) = (kafka.clone(), lease.partitions().await?);
    let found =
        tokio::task::spawn_blocking(move || handstamp_kafka::ends(&kafka, &partitions, &topics)).await;
    let found = found.map_err(|panic| CliError::failed(panic.to_string()))?;
    lease.mark(&found.tracked).await?;
    lease.add_unread(found.untracked);
    match found.error {
        Some(error) => Err(CliError::failed(format!("cannot fetch end offsets from Kafka: {error}"))),
        None => Ok(()),
    }
}

#[cfg(not(feature = "kafka"))]
fn mark<DB: Store>(
    _: &mut SweepLease<DB>,
    kafka: &Kafka,
    _: Vec<String>,
) -> std::future::Ready<Result<(), CliError>> {
    match *kafka {}
}

fn is_by_day(consumer: &Consumer) -> bool {
    layout::split(&consumer.key_definition).1 == InboxLayout::ByDay
}

impl Pruned {
    fn cells(&self) -> [String; 5] {
        let before = self.before().unwrap_or_else(|| "none".to_owned());
        [
            self.consumer.clone(),
            duration::exact(self.window.span()),
            before,
            self.keys.to_string(),
            self.held_back_by(),
        ]
    }

    fn before(&self) -> Option<String> {
        self.horizon.is_open().then(|| at(self.horizon.processed_at()))
    }

    fn held_back_by(&self) -> String {
        match self.horizon.slowest() {
            None => "none".to_owned(),
            Some(slowest) => {
                let hint = if slowest.partition == NO_PARTITION { "" } else { " (pass --brokers to check)" };
                let read = slowest.caught_up_at.map_or_else(
                    || format!("not known to have caught up{hint}"),
                    |read| format!("last caught up at {}", at(read)),
                );
                format!("{slowest}, {read}")
            }
        }
    }

    fn document(&self, dry_run: bool, erased_letters: u64) -> Value {
        let slowest = self.horizon.slowest();
        json!({
            "consumer": self.consumer,
            "window_seconds": self.window.seconds(),
            "horizon": self.before(),
            "dry_run": dry_run,
            "keys": self.keys,
            "erased_letters": erased_letters,
            "held_back_by": slowest.map(|slowest| json!({
                "topic": slowest.topic,
                "partition": (slowest.partition != NO_PARTITION).then_some(slowest.partition),
                "caught_up_at": slowest.caught_up_at.map(at),
            })),
        })
    }
}

fn at(stamp: ProcessedAt) -> String {
    utc(stamp.unix())
}
