//! The definitions of all metrics. A test keeps `docs/operations/metrics.md` in sync with them.

use metrics::{Counter, Gauge, Histogram, Label, Unit, counter, gauge, histogram};

/// A metric's definition.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// The Prometheus name.
    pub name: &'static str,
    /// The metric type.
    pub kind: Kind,
    /// The unit of its values.
    pub unit: Unit,
    /// The names of its labels.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

/// A metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases until the process restarts.
    Counter,
    /// A value that can increase or decrease.
    Gauge,
    /// A distribution of observed values.
    Histogram,
}

const BY_HANDLER: &[&str] = &["consumer", "topic"];
const BY_CONSUMER: &[&str] = &["consumer"];
const BY_GROUP: &[&str] = &["group"];

pub(super) const MESSAGES: Metric = define_counter(
    "handstamp_messages_total",
    &["consumer", "topic", "disposition"],
    "Messages durably processed, by outcome.",
);
pub(super) const DUPLICATES: Metric = define_counter(
    "handstamp_duplicates_total",
    &["consumer", "cause"],
    "Messages whose event key was already applied, by cause: `redelivery` of a processed record, `republish` \
     of the event in another record, or `replay` of a dead letter.",
);
pub(super) const DUPLICATE_AGE: Metric = Metric {
    labels: BY_CONSUMER,
    ..define_histogram(
        "handstamp_duplicate_age_seconds",
        Unit::Seconds,
        "Time since a duplicate's event key was applied, excluding duplicates within one transaction. Values near \
         the retention window mean that later duplicates could be missed.",
    )
};
pub(super) const QUOTED_KEYS: Metric = define_counter(
    "handstamp_quoted_keys_total",
    BY_CONSUMER,
    "Event keys enclosed in double quotes, typically by a producer that encodes text as JSON. The same id \
     without quotes is a different key unless the handler uses `unquoted(…)`.",
);
pub(super) const PARKED: Metric = define_counter(
    "handstamp_parked_messages_total",
    &["consumer", "topic", "reason"],
    "Messages parked as dead letters, by reason. A dead letter that fails again does not count again.",
);
pub(super) const FAILURES: Metric = define_counter(
    "handstamp_failures_total",
    &["consumer", "topic", "kind"],
    "Failed transactions, by kind. `environment` and `unknown` are database or connection failures.",
);
pub(super) const SPLIT: Metric = define_counter(
    "handstamp_split_transactions_total",
    BY_HANDLER,
    "Batches rolled back after a handler error or a conflict with another transaction, and retried in \
     smaller batches. A message counts as a failure only when it fails on its own.",
);
pub(super) const TRANSACTIONS: Metric = define_counter(
    "handstamp_transactions_total",
    BY_HANDLER,
    "Finished transactions, whether committed, failed or cancelled.",
);
pub(super) const TRANSACTION_MESSAGES: Metric = define_histogram(
    "handstamp_transaction_messages",
    Unit::Count,
    "Messages per transaction, including failed transactions.",
);
pub(super) const TRANSACTION_SECONDS: Metric = define_histogram(
    "handstamp_transaction_duration_seconds",
    Unit::Seconds,
    "Time from starting a transaction until the worker receives its result. Includes the wait for a \
     connection, and failed transactions.",
);
pub(super) const CLAIM_SECONDS: Metric = define_histogram(
    "handstamp_claim_duration_seconds",
    Unit::Seconds,
    "Time spent claiming event keys per successful transaction, including waiting for concurrent claims.",
);
pub(super) const HANDLER_SECONDS: Metric = define_histogram(
    "handstamp_handler_duration_seconds",
    Unit::Seconds,
    "Time spent calling handlers and writing their recorded effects per successful transaction.",
);
pub(super) const COMMIT_SECONDS: Metric = define_histogram(
    "handstamp_commit_duration_seconds",
    Unit::Seconds,
    "Time spent in the guard and COMMIT per successful transaction.",
);

pub(super) const LAG: Metric = define_gauge(
    "handstamp_lag_offsets",
    &["group", "topic", "partition"],
    Unit::Count,
    "The partition's last known end offset (or its fetch position, if higher) minus the offset below \
     which every record is processed. Updated every 5 seconds; 0 once the partition is unassigned.",
);
pub(super) const PENDING_OFFSET: Metric = define_gauge(
    "handstamp_pending_offset",
    &["group", "topic", "partition"],
    Unit::Count,
    "The partition's lowest unprocessed offset, or -1 if there is none or its consumer is paused. \
     NaN while that is unknown, and once the partition is unassigned or halted.",
);
pub(super) const HELD_MESSAGES: Metric =
    define_gauge("handstamp_held_messages", BY_GROUP, Unit::Count, "Messages fetched but not yet processed.");
pub(super) const HELD_BYTES: Metric = define_gauge(
    "handstamp_held_bytes",
    BY_GROUP,
    Unit::Bytes,
    "Memory used by messages fetched but not yet processed.",
);
pub(super) const RUNNING: Metric =
    define_gauge("handstamp_running_transactions", BY_GROUP, Unit::Count, "Transactions in progress.");
pub(super) const PARTITIONS: Metric = define_gauge(
    "handstamp_partitions",
    &["group", "state"],
    Unit::Count,
    "Partitions assigned to this process, by state: `reading`, `paused` (for backpressure), `opening` \
     (resolving the start offset) or `refused` (halted until an operator intervenes).",
);

pub(super) const REBALANCES: Metric = define_counter(
    "handstamp_rebalances_total",
    &["group", "event"],
    "Rebalance events in which partitions were `assigned`, `revoked`, or `lost` without a revocation.",
);
pub(super) const PARTITION_STARTS: Metric = define_counter(
    "handstamp_partition_starts_total",
    BY_GROUP,
    "Times the worker started or restarted reading a partition.",
);
pub(super) const SOURCE_HELD: Metric = define_gauge(
    "handstamp_source_held_messages",
    &["consumer", "source"],
    Unit::Count,
    "Messages received from a queue and not yet acknowledged.",
);
pub(super) const SOURCE_BACKLOG: Metric = define_gauge(
    "handstamp_source_backlog_messages",
    &["consumer", "source"],
    Unit::Count,
    "Messages that wait in a queue's broker. Absent if the broker does not tell.",
);
pub(super) const SOURCE_STALLED: Metric = define_gauge(
    "handstamp_source_stalled",
    &["consumer", "source"],
    Unit::Count,
    "1 while messages wait in a queue and no worker receives them, or while an idle worker cannot probe it.",
);
pub(super) const SOURCE_FAILURES: Metric = define_counter(
    "handstamp_source_failures_total",
    &["consumer", "source"],
    "Failed requests to a queue's broker.",
);
pub(super) const SOURCE_LOST: Metric = define_counter(
    "handstamp_source_lost_messages_total",
    &["consumer", "source"],
    "Unprocessed messages that a queue's broker reported as deleted.",
);
pub(super) const HEARTBEAT: Metric = define_gauge(
    "handstamp_heartbeat_timestamp_seconds",
    BY_CONSUMER,
    Unit::Seconds,
    "Unix time when this process last wrote the consumer's heartbeat to the database.",
);
pub(super) const GONE_OFFSETS: Metric = define_counter(
    "handstamp_gone_offsets_total",
    BY_GROUP,
    "Offsets that Kafka deleted before they were read, and that `on_out_of_range = earliest` skipped. \
     `handstamp.audit` lists them as `gap`.",
);
pub(super) const PARTITION_REFUSALS: Metric = define_counter(
    "handstamp_partition_refusals_total",
    BY_GROUP,
    "Times a partition was halted. Repeats for the same reason are not counted.",
);
pub(super) const REASSIGNMENTS: Metric = define_counter(
    "handstamp_partition_reassignments_total",
    &["group", "reason"],
    "Times a partition's start offset was resolved again, by reason: the database lost commits \
     (`went_back`), a paused consumer resumed (`resumed`), an operator changed the progress (`superseded`), \
     the client stopped fetching (`stalled`), the offset is out of range (`off_log`), or the log was `truncated`. \
     A queue's consumer counts `went_back` too, with its name as the group.",
);
pub(super) const LOOKUP_FAILURES: Metric = define_counter(
    "handstamp_start_lookup_failures_total",
    BY_GROUP,
    "Start offset lookups and truncation checks that failed in Kafka or the database. The worker retries them.",
);
pub(super) const SAVE_FAILURES: Metric = define_counter(
    "handstamp_progress_save_failures_total",
    BY_GROUP,
    "Failed attempts to save progress outside a message's transaction. The worker retries them.",
);
pub(super) const OFFSET_COMMITS: Metric = define_counter(
    "handstamp_offset_commits_total",
    &["group", "result"],
    "Kafka offset commits, by result: `ok` or `failed`. The next commit supersedes a failed one.",
);
pub(super) const CLIENT_REBUILDS: Metric = define_counter(
    "handstamp_client_rebuilds_total",
    BY_GROUP,
    "Kafka clients recreated because they could not recover.",
);
pub(super) const COPIES: Metric = define_counter(
    "handstamp_dead_letter_copies_total",
    &["result"],
    "Attempts to forward dead letters to `<topic>.dlq`, by result: `copied`, `refused` or `failed` \
     (retried). A refused topic is retried every 10 seconds, and a refused record with backoff of up to \
     a day.",
);

pub(super) const REPLAYS: Metric = define_counter(
    "handstamp_replays_total",
    &["consumer", "result"],
    "Dead letters replayed on request or after a republish, and jobs and stored messages run, by result: \
     `closed` (processed) or `failed` (still open).",
);
pub(super) const SWEEPS: Metric = define_counter(
    "handstamp_sweeps_total",
    &["consumer", "result"],
    "Sweeps that this process ran to prune expired event keys, by result: `complete` or `failed` (retried).",
);
pub(super) const LAST_SWEEP: Metric = define_gauge(
    "handstamp_last_sweep_timestamp_seconds",
    BY_CONSUMER,
    Unit::Seconds,
    "Unix time of this process's last completed sweep, or 0 before the first. Take the maximum across \
     processes.",
);
pub(super) const FORGOTTEN_KEYS: Metric =
    define_counter("handstamp_forgotten_keys_total", BY_CONSUMER, "Expired event keys pruned.");
pub(super) const SQUEEZED_SWEEPS: Metric = define_counter(
    "handstamp_squeezed_sweeps_total",
    BY_CONSUMER,
    "Sweeps that found unexpired event keys missing. Something else is deleting from the inbox, which \
     shortens the effective retention.",
);
pub(super) const OLDEST_KEY: Metric = define_gauge(
    "handstamp_oldest_key_timestamp_seconds",
    BY_CONSUMER,
    Unit::Seconds,
    "Unix time when the oldest retained event key was claimed, as of this process's last sweep; 0 before the \
     first sweep or if there are no keys. Take the maximum across processes.",
);
pub(super) const WINDOW: Metric = define_gauge(
    "handstamp_window_seconds",
    BY_CONSUMER,
    Unit::Seconds,
    "Minimum event key retention, or 0 before this process's first sweep.",
);

pub(super) const DAYS_UNTIL: Metric = define_gauge(
    "handstamp_last_day_timestamp_seconds",
    BY_CONSUMER,
    Unit::Seconds,
    "Unix time up to which daily tables have been created, as of this process's last sweep; 0 before \
     the first sweep or without `inbox = by_day`.",
);

pub(super) const ABANDONED_CALLS: Metric = define_gauge(
    "handstamp_abandoned_calls",
    BY_CONSUMER,
    Unit::Count,
    "External calls that may have taken effect and that no process is handling, capped at 100 across \
     all consumers. `handstamp stats` lists them.",
);

pub(super) const UNRETRIED: Metric = define_gauge(
    "handstamp_unretried_dead_letters",
    BY_CONSUMER,
    Unit::Count,
    "Open dead letters that need a deploy or an operator: their retries have ended, they hold a key, or the program cannot read them.",
);

/// Every metric.
pub const ALL: &[Metric] = &[
    MESSAGES,
    DUPLICATES,
    DUPLICATE_AGE,
    QUOTED_KEYS,
    PARKED,
    FAILURES,
    SPLIT,
    TRANSACTIONS,
    TRANSACTION_MESSAGES,
    TRANSACTION_SECONDS,
    CLAIM_SECONDS,
    HANDLER_SECONDS,
    COMMIT_SECONDS,
    LAG,
    PENDING_OFFSET,
    HELD_MESSAGES,
    HELD_BYTES,
    RUNNING,
    PARTITIONS,
    REBALANCES,
    PARTITION_STARTS,
    GONE_OFFSETS,
    SOURCE_HELD,
    SOURCE_BACKLOG,
    SOURCE_STALLED,
    SOURCE_FAILURES,
    SOURCE_LOST,
    HEARTBEAT,
    PARTITION_REFUSALS,
    REASSIGNMENTS,
    LOOKUP_FAILURES,
    SAVE_FAILURES,
    OFFSET_COMMITS,
    CLIENT_REBUILDS,
    COPIES,
    REPLAYS,
    SWEEPS,
    LAST_SWEEP,
    FORGOTTEN_KEYS,
    SQUEEZED_SWEEPS,
    OLDEST_KEY,
    WINDOW,
    DAYS_UNTIL,
    ABANDONED_CALLS,
    UNRETRIED,
    PUBLISHED,
    OUTBOX_EVENTS,
    OUTBOX_OLDEST,
    TIMERS_FIRED,
    TIMERS_OVERDUE,
    REQUESTS,
    WEBHOOKS,
    WEBHOOK_VERIFICATIONS,
    STORED_MESSAGES,
    STORED_OLDEST,
    UNUSABLE_VALUES,
    CIRCUIT_OPEN,
    UNREACHABLE,
    UNREAD,
    NO_PROGRESS,
    CONSUMER_PAUSED,
    BATCH_MODE,
    UNHEALTHY,
    WAITING_MESSAGES,
    WAITING_AGE,
    GAP_AGE,
];

pub(super) const PUBLISHED: Metric = define_counter(
    "handstamp_published_events_total",
    &["result"],
    "Attempts to send outbox events, by result: `sent` (deleted from the outbox), `refused` \
     (retried every 10 seconds) or `failed` (retried).",
);
pub(super) const OUTBOX_EVENTS: Metric = define_gauge(
    "handstamp_outbox_waiting_events",
    &[],
    Unit::Count,
    "Unsent events in the whole outbox, capped at 100,000. Take the maximum across processes.",
);
pub(super) const OUTBOX_OLDEST: Metric = define_gauge(
    "handstamp_outbox_oldest_timestamp_seconds",
    &[],
    Unit::Seconds,
    "Unix time when the oldest unsent outbox event was written, or 0 if there is none.",
);

pub(super) const TIMERS_FIRED: Metric = define_counter(
    "handstamp_timers_fired_total",
    &[],
    "Timers that this process turned into jobs or outbox events.",
);
pub(super) const TIMERS_OVERDUE: Metric = define_gauge(
    "handstamp_timers_overdue_seconds",
    &[],
    Unit::Seconds,
    "How long the oldest unfired timer has been due, or 0 if none is.",
);

pub(super) const REQUESTS: Metric = define_counter(
    "handstamp_requests_total",
    &["consumer", "result"],
    "Requests to `endpoint` or `respond`, by result: `applied`, `repeated`, `in_progress`, `mismatch`, `erased`, \
     `invalid`, `rejected`, `abandoned`, `unavailable` or `failed`.",
);
pub(super) const WEBHOOKS: Metric = define_counter(
    "handstamp_webhooks_total",
    &["consumer", "result"],
    "Requests to `webhook`, by result: a disposition as in `handstamp_messages_total`, `refused` \
     (invalid request) or `failed` (the sender should retry). A split array counts once per element.",
);
pub(super) const WEBHOOK_VERIFICATIONS: Metric = define_counter(
    "handstamp_webhook_verifications_total",
    &["consumer", "result"],
    "Webhook signature checks, by result: `valid`; `missing`, `invalid` or `expired` (status 401); or \
     `unavailable` (a custom verifier failed, status 503).",
);

pub(super) const STORED_MESSAGES: Metric = define_gauge(
    "handstamp_stored_messages",
    &["consumer"],
    Unit::Count,
    "Jobs, stored messages and rescued messages waiting for their handler, capped at 100,000.",
);
pub(super) const STORED_OLDEST: Metric = define_gauge(
    "handstamp_stored_oldest_timestamp_seconds",
    &["consumer"],
    Unit::Seconds,
    "Unix time when the oldest job, stored message or rescued message was written, or 0 if there is none.",
);

pub(super) const UNUSABLE_VALUES: Metric = define_counter(
    "handstamp_unusable_values_total",
    &["consumer", "option"],
    "Values in messages that `event_time` or `newer` could not use as intended. The log shows an \
     example.",
);

pub(super) const CIRCUIT_OPEN: Metric = define_gauge(
    "handstamp_circuit_open",
    &["consumer"],
    Unit::Count,
    "1 while the handler's circuit breaker is open because most of its messages fail, otherwise 0.",
);

pub(super) const UNREAD: Metric = define_gauge(
    "handstamp_unread_partitions",
    BY_GROUP,
    Unit::Count,
    "Partitions that no worker of this database reads. Their lag is unknown. Take the maximum across processes.",
);

pub(super) const UNREACHABLE: Metric = define_gauge(
    "handstamp_unreachable_partitions",
    BY_GROUP,
    Unit::Count,
    "Idle partitions whose leader has failed two probes in a row. Their lag is unknown.",
);

pub(super) const NO_PROGRESS: Metric = define_gauge(
    "handstamp_no_progress",
    &["consumer", "topic"],
    Unit::Count,
    "1 while a message has been retried for over 45 seconds and blocks those ordered after it, otherwise 0.",
);

pub(super) const CONSUMER_PAUSED: Metric = define_gauge(
    "handstamp_consumer_paused",
    &["consumer"],
    Unit::Count,
    "1 while the consumer is paused by an operator or for unrecorded calls, otherwise 0.",
);

pub(super) const BATCH_MODE: Metric = define_gauge(
    "handstamp_batch_mode",
    &["consumer", "topic", "mode"],
    Unit::Count,
    "1 for a handler's current batch mode: parallel, turns or single (after lock conflicts), or isolated (the \
     handler leaves state in its transaction).",
);

pub(super) const UNHEALTHY: Metric = define_gauge(
    "handstamp_unhealthy",
    &["consumer", "topic", "problem"],
    Unit::Count,
    "1 while a consumer has this problem: its calls are all `failing`, its messages stay \
     `unacknowledged`, its `backlog` in the database does not finish, or its worker is `awaiting_broker` \
     at startup.",
);
pub(super) const WAITING_MESSAGES: Metric = define_gauge(
    "handstamp_waiting_messages",
    &["consumer"],
    Unit::Count,
    "The lag in the database: jobs, and stored, rescued, blocked and retrying messages. Exact up to 20,000. Take \
     the maximum across processes.",
);
pub(super) const WAITING_AGE: Metric = define_gauge(
    "handstamp_waiting_age_seconds",
    &["consumer"],
    Unit::Seconds,
    "Age of the oldest message that `handstamp_waiting_messages` counts, or 0 if there is none.",
);
pub(super) const GAP_AGE: Metric = define_gauge(
    "handstamp_sequence_gap_age_seconds",
    &["consumer"],
    Unit::Seconds,
    "Age of the oldest message that waits for an earlier version of its `sequence`, or 0 if there is \
     none.",
);

/// Registers each metric's unit and help text with the installed recorder.
pub fn describe() {
    for Metric { name, kind, unit, help, .. } in ALL {
        match kind {
            Kind::Counter => metrics::describe_counter!(*name, *unit, *help),
            Kind::Gauge => metrics::describe_gauge!(*name, *unit, *help),
            Kind::Histogram => metrics::describe_histogram!(*name, *unit, *help),
        }
    }
}

impl Metric {
    pub(super) fn counter(&self, labels: &[Label]) -> Counter {
        self.check(Kind::Counter, labels);
        counter!(self.name, labels.to_vec())
    }

    pub(super) fn gauge(&self, labels: &[Label]) -> Gauge {
        self.check(Kind::Gauge, labels);
        gauge!(self.name, labels.to_vec())
    }

    pub(super) fn histogram(&self, labels: &[Label]) -> Histogram {
        self.check(Kind::Histogram, labels);
        histogram!(self.name, labels.to_vec())
    }

    fn check(&self, kind: Kind, labels: &[Label]) {
        debug_assert_eq!(self.kind, kind, "{}", self.name);
        debug_assert!(labels.iter().map(Label::key).eq(self.labels.iter().copied()), "{}", self.name);
    }
}

const fn define_counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, unit: Unit::Count, labels, help }
}

const fn define_gauge(
    name: &'static str,
    labels: &'static [&'static str],
    unit: Unit,
    help: &'static str,
) -> Metric {
    Metric { name, kind: Kind::Gauge, unit, labels, help }
}

const fn define_histogram(name: &'static str, unit: Unit, help: &'static str) -> Metric {
    Metric { name, kind: Kind::Histogram, unit, labels: BY_HANDLER, help }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PAGE: &str = include_str!("../../../docs/operations/metrics.md");

    #[test]
    fn the_metrics_page_lists_exactly_these_metrics() {
        let rows: Vec<_> = PAGE.lines().filter(|line| line.starts_with("| `handstamp_")).collect();
        let declared: Vec<_> = ALL.iter().map(row).collect();
        assert_eq!(
            rows,
            declared,
            "docs/operations/metrics.md should have these rows:\n{}",
            declared.join("\n")
        );
    }

    #[test]
    fn names_follow_the_conventions_of_prometheus() {
        let names: BTreeSet<_> = ALL.iter().map(|metric| metric.name).collect();
        assert_eq!(names.len(), ALL.len(), "a name is there twice");
        for Metric { name, kind, unit, .. } in ALL {
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert_eq!(name.ends_with("_seconds"), *unit == Unit::Seconds, "{name}");
            assert_eq!(name.ends_with("_bytes"), *unit == Unit::Bytes, "{name}");
            assert!(name.starts_with("handstamp_"), "{name}");
        }
    }

    fn row(metric: &Metric) -> String {
        let Metric { name, kind, labels, help, .. } = metric;
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        format!("| `{name}` | {kind} | {} | {help} |", labels.join(", "))
    }
}
