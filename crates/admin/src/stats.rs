use std::collections::BTreeMap;
use std::ops::Add;

use clap::Args;
use serde_json::{Value, json};
use sqlx::Pool;
use tokio::task::spawn_blocking;

use super::amounts;
use super::brokers::{Brokers, Kafka};
use super::error::CliError;
use super::progress::{KafkaView, fetch_views};
use super::utc::utc;
use super::{database, output};
use handstamp_core::duration;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::calls::{self, AbandonedCall};
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, Listed};
use handstamp_inbox::consumers::pruning::SweepRecord;
use handstamp_inbox::consumers::queues::{self, Queue};
use handstamp_inbox::db::{Consumer, ConsumerId};
use handstamp_inbox::failure::{Failure, FailureKind, Reason};
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::outbox;
use handstamp_inbox::outbox::admin::OutboxCounts;
use handstamp_inbox::retention::{self, Window};
use handstamp_inbox::status::heartbeats::{self, MessageCounts};
use handstamp_inbox::status::inbox_stats::{ConsumerStats, inbox_stats};
use handstamp_inbox::waiting::backlog::{self, WaitingMessages};

/// The number of pages to sample from a large inbox: 16 MB, which takes less than a second to read from disk.
const SAMPLE_PAGES: u32 = 2_000;

/// Show each consumer's queues and counts of event keys, jobs, dead letters, outbox events and filtered messages, and lag with --brokers
#[derive(Debug, Args)]
pub(super) struct Stats {
    /// Only this consumer
    consumer: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// One consumer's statistics.
pub(super) struct StatsReport {
    id: ConsumerId,
    pub(super) consumer: String,
    pub(super) counts: ConsumerStats,
    /// Whether the key count is exact rather than estimated.
    pub(super) counted: bool,
    record: SweepRecord,
    /// External calls with no recorded outcome.
    pub(super) calls: Vec<AbandonedCall>,
    /// The progress rows, each with Kafka's view if it was fetched.
    pub(super) progress: Vec<(Listed, Option<KafkaView>)>,
    pub(super) queues: Vec<Queue>,
    pub(super) waiting: WaitingMessages,
    /// The problems of its webhooks and `apply` calls.
    pub(super) direct_problems: Vec<String>,
}

/// Loads the progress of one consumer or all of them. Also returns the error if the Kafka lookup failed.
pub(super) async fn progress<DB: Store>(
    pool: &Pool<DB>,
    kafka: Option<Kafka>,
    consumer: Option<&str>,
) -> Result<(Vec<StatsReport>, Option<String>), Failure> {
    let all = consumers::list(pool).await?;
    let selected = match consumer {
        Some(name) => vec![consumers::get(pool, name).await?],
        None => all.clone(),
    };
    let mut rows = progress::list(pool).await?;
    rows.retain(|row| selected.iter().any(|consumer| consumer.name == row.consumer));
    let lookup = spawn_blocking(move || {
        let views = kafka.map(|kafka| fetch_views(&kafka, &all, &rows));
        (rows, views)
    });
    let (rows, views) = lookup.await.map_err(|panic| {
        Failure::new(FailureKind::Environment, format!("cannot fetch offsets from Kafka: {panic}"))
    })?;
    // As in `progress list`, report the database's offsets even if Kafka is down.
    let (views, error) = match views.transpose() {
        Ok(views) => (views, None),
        Err(error) => (None, Some(error)),
    };
    let mut views = views.into_iter().flatten();
    let mut progress: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for row in rows {
        progress.entry(row.consumer.clone()).or_default().push((row, views.next()));
    }
    let reports = selected.into_iter().map(|Consumer { id, name, .. }| StatsReport {
        id,
        counts: ConsumerStats::default(),
        counted: false,
        record: SweepRecord::default(),
        calls: Vec::new(),
        queues: Vec::new(),
        waiting: WaitingMessages::default(),
        direct_problems: Vec::new(),
        progress: progress.remove(&name).unwrap_or_default(),
        consumer: name,
    });
    Ok((reports.collect(), error))
}

/// Like `progress`, but also loads queues and sweep records.
pub(super) async fn sources<DB: Store>(
    pool: &Pool<DB>,
    kafka: Option<Kafka>,
    consumer: Option<&str>,
) -> Result<(Vec<StatsReport>, Option<String>), Failure> {
    let (mut reports, error) = progress(pool, kafka, consumer).await?;
    for report in &mut reports {
        report.record = retention::record(pool, report.id).await?.unwrap_or_default();
        report.queues = queues::list(pool, report.id).await?;
    }
    Ok((reports, error))
}

/// Like `sources`, but also loads table counts, waiting messages, abandoned calls and failing direct calls.
pub(super) async fn collect<DB: Store>(
    pool: &Pool<DB>,
    kafka: Option<Kafka>,
    consumer: Option<&str>,
) -> Result<(Vec<StatsReport>, Option<String>), Failure> {
    let (mut reports, error) = sources(pool, kafka, consumer).await?;
    let calls = calls::abandoned(pool).await?;
    let mut inbox = inbox_stats(pool, SAMPLE_PAGES).await?;
    let direct = heartbeats::direct(pool).await?;
    for report in &mut reports {
        let own = direct.iter().filter(|heartbeat| heartbeat.consumer == report.id);
        report.direct_problems = own.flat_map(|heartbeat| heartbeat.status.problems.clone()).collect();
        report.waiting = backlog::sample(pool, report.id).await?;
        report.counts = inbox.consumers.remove(&report.id).unwrap_or_default();
        report.counted = inbox.counted;
        report.calls = calls.iter().filter(|call| call.consumer == report.consumer).cloned().collect();
    }
    Ok((reports, error))
}

impl database::Command for Stats {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, brokers, json } = self;
        let (reports, error) = collect(pool, brokers.kafka()?, consumer.as_deref()).await?;
        let outbox = outbox::admin::counts(pool).await?;
        // The same 24 hours as the console's longest range.
        let activity = heartbeats::activity(pool, 1_800, 48).await?;
        let rows = reports.iter().map(|report| {
            let day = activity.get(&report.id).into_iter().flatten().copied().reduce(Add::add);
            (report, outbox.get(&report.consumer).copied().unwrap_or_default(), day.unwrap_or_default())
        });
        if json {
            output::json(
                &rows.map(|(report, outbox, day)| report.document(outbox, day)).collect::<Vec<_>>(),
            )?;
        } else {
            let mut table = output::table([
                "consumer",
                "retention",
                "keys",
                "oldest",
                "last sweep",
                "jobs",
                "stored",
                "open dead letters",
                "blocked",
                "outbox",
                "filtered, 24 h",
                "tombstones, 24 h",
                "lag",
            ]);
            table.add_rows(rows.map(|(report, outbox, day)| report.cells(outbox, day)));
            output::table_or(
                &table,
                "no consumer is registered; a worker registers its consumers at startup",
            )?;
            if reports.iter().any(|report| !report.counted) {
                output::text("a key count marked ~ is an estimate from a sample of the table")?;
            }
            if let Some(OutboxCounts { pending, refused, .. }) = outbox.get(outbox::admin::APPLICATION) {
                output::text(format!(
                    "application code has {pending} event(s) in the outbox, {refused} refused"
                ))?;
            }
            crate::queues::print(
                reports.iter().flat_map(|report| report.queues.iter().map(|queue| (&report.consumer, queue))),
            )?;
            for call in reports.iter().flat_map(|report| &report.calls) {
                let (key, since) = (Escaped(&call.idempotency_key), utc(call.called_at));
                output::text(format!(
                    "external call `{key}` started at {since} has no recorded outcome and may have \
                     succeeded"
                ))?;
            }
        }
        error.map_or(Ok(()), |error| {
            Err(CliError::failed(format!("cannot fetch offsets from Kafka: {error}")))
        })
    }
}

impl StatsReport {
    pub(super) fn window(&self) -> Option<Window> {
        self.record.window.map(Window::recorded)
    }

    /// Returns when the oldest key was stored. If the inbox was only sampled, uses the last complete sweep's value.
    pub(super) fn oldest(&self) -> Option<ProcessedAt> {
        if self.counted { self.counts.oldest } else { self.record.oldest }
    }

    /// Adds the messages that wait in queues and in the database to the lag in Kafka. If a broker's part is unknown,
    /// returns the rest, unless that is 0.
    pub(super) fn total_lag(&self, kafka: Option<i64>) -> Option<i64> {
        let queues = self.queues.iter().map(|queue| queue.backlog.and_then(|count| count.try_into().ok()));
        let brokers: Vec<_> = queues.chain((!self.progress.is_empty()).then_some(kafka)).collect();
        let total = brokers
            .iter()
            .flatten()
            .fold(self.counts.waiting.cast_signed(), |sum, lag| sum.saturating_add(*lag));
        (total > 0 || (!brokers.is_empty() && !brokers.contains(&None))).then_some(total)
    }

    /// Returns the lag in Kafka, or `None` if any partition's lag is unknown.
    pub(super) fn lag(&self) -> Option<i64> {
        self.progress.iter().map(|(row, view)| view.as_ref()?.lag(row)).sum()
    }

    /// Formats a number of waiting rows, as jobs if no other messages wait.
    pub(super) fn format_waiting(&self, rows: u64) -> String {
        let ConsumerStats { stored, stored_jobs, letters, .. } = &self.counts;
        let are_jobs =
            *stored > 0 && stored == stored_jobs && !letters.contains_key(Reason::Blocked.as_str());
        amounts::count(rows, if are_jobs { "job" } else { "message" })
    }

    /// Formats the number of rows that wait behind dead letters, if any do.
    pub(super) fn blocked(&self) -> Option<String> {
        (self.counts.blocked_messages > 0).then(|| self.format_waiting(self.counts.blocked_messages))
    }

    fn cells(&self, outbox: OutboxCounts, day: MessageCounts) -> [String; 13] {
        let none = || "-".to_owned();
        let time = |at: Option<ProcessedAt>| at.map_or_else(none, |at| utc(at.unix()));
        let ConsumerStats { keys, letters, retrying, stored, stored_jobs, jobs, .. } = &self.counts;
        let mut letters: Vec<_> = letters.iter().map(|(reason, count)| format!("{reason} {count}")).collect();
        letters.extend((*retrying > 0).then(|| format!("{retrying} to be retried")));
        [
            self.consumer.clone(),
            self.window().map_or_else(|| "unlimited".to_owned(), |window| duration::exact(window.span())),
            if self.counted { keys.to_string() } else { format!("~{keys}") },
            time(self.oldest()),
            time(self.record.swept_at),
            jobs.to_string(),
            (stored - stored_jobs).to_string(),
            if letters.is_empty() { "0".to_owned() } else { letters.join(", ") },
            self.blocked().unwrap_or_else(|| "0".to_owned()),
            match outbox.refused {
                0 => outbox.pending.to_string(),
                refused => format!("{} ({refused} refused)", outbox.pending),
            },
            day.filtered.to_string(),
            day.tombstones.to_string(),
            self.total_lag(self.lag()).map_or_else(none, |lag| lag.to_string()),
        ]
    }

    fn document(&self, outbox: OutboxCounts, day: MessageCounts) -> Value {
        let time = |at: ProcessedAt| utc(at.unix());
        let progress = self.progress.iter().map(|(row, view)| {
            json!({
                "topic": &*row.progress.partition.topic,
                "partition": row.progress.partition.partition,
                "next": row.progress.next,
                "updated_at": utc(row.updated_at),
                "lag": view.as_ref().and_then(|view| view.lag(row)),
            })
        });
        json!({
            "consumer": self.consumer,
            "window_seconds": self.window().map(Window::seconds),
            "keys": self.counts.keys,
            "keys_are_counted": self.counted,
            "oldest": self.oldest().map(time),
            "forgotten_before": self.record.forgotten_before.map(time),
            "swept_at": self.record.swept_at.map(time),
            "stored_messages": self.counts.stored,
            "jobs": self.counts.jobs,
            "waiting_messages": self.counts.waiting,
            "waiting_age_seconds": self.waiting.age,
            "open_dead_letters": self.counts.letters,
            "retrying_dead_letters": self.counts.retrying,
            "blocked_order_keys": self.counts.blocked,
            "blocked_messages": self.counts.blocked_messages,
            "filtered_24h": day.filtered,
            "skipped_tombstones_24h": day.tombstones,
            "abandoned_calls": self.calls.iter().map(|call| &call.idempotency_key).collect::<Vec<_>>(),
            "outbox": {
                "pending": outbox.pending,
                "refused": outbox.refused,
                "blocked": outbox.blocked,
                "oldest": outbox.oldest.map(utc),
            },
            "queues": self.queues.iter().map(crate::queues::document).collect::<Vec<_>>(),
            "progress": progress.collect::<Vec<_>>(),
        })
    }
}
