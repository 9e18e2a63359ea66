//! The configuration summary that the worker logs at startup.

use crate::api::handler::{OnCollision, OnTombstone, Options, StartAt};
use crate::consumers::Registration;
use crate::timers::admin::describe_schedule;
use crate::transaction::claim::Tables;
use handstamp_core::duration;
use handstamp_flow::{OnFailure, Order};

/// Returns the summary lines for one consumer.
pub fn lines(consumer: &Registration<'_>, options: &Options, tables: &Tables, copies: bool) -> Vec<String> {
    let Registration { name, handler, topics, key_definition, .. } = consumer;
    let start = match options.start_at {
        StartAt::Earliest => "the earliest offset",
        StartAt::Latest => "the latest offset",
    };
    let tombstones = match options.on_tombstone {
        OnTombstone::Skip => "skipped",
        OnTombstone::Park => "parked",
    };
    // Only its key orders a job, and its failures are always parked.
    let options =
        &if topics.is_empty() { options.order(Order::None).on_failure(OnFailure::Park) } else { *options };
    let order = if topics.is_empty() {
        "none, except among one job key's jobs, unless `order = none`"
    } else {
        options.order.describe()
    };
    let order = match options.workers {
        Some(workers) => {
            let order = if options.order == Order::None { order } else { "by message key" };
            format!("{order}; messages are stored first, then processed up to {workers} at a time")
        }
        None => order.to_owned(),
    };
    let batch = match options.batch_size() {
        1 => "one message".to_owned(),
        most => format!("up to {most} messages"),
    };
    let inbox = if options.by_day { &tables.by_day } else { &tables.inbox };
    let retention = match options.retention {
        _ if options.upsert => "not stored (`mode = upsert`)".to_owned(),
        None => format!("retained in {inbox} indefinitely"),
        Some(retention) => format!("retained in {inbox} for at least {}", duration::compact(retention)),
    };
    let collisions = match options.on_collision {
        OnCollision::Park => "a key reused with another payload is parked",
        OnCollision::Skip => "a key reused with another payload is skipped",
        OnCollision::Off => "payloads are not compared",
    };
    let on_failure = options.on_failure.describe(|| {
        let copies = if copies { " and copied to <topic>.dlq" } else { "" };
        let limit = match options.park_limit {
            Some(limit) if options.pauses_at_park_limit() => {
                format!(" (the consumer pauses at {limit} of {})", limit.saturating_mul(2))
            }
            Some(limit) => format!(" (the worker stops at {limit} of {})", limit.saturating_mul(2)),
            None => String::new(),
        };
        let retries = options.retry_schedule().map(|schedule| {
            format!(", and retried from there for {}", duration::compact(schedule.window.into()))
        });
        format!("parked in {}{copies}{limit}{}", tables.dead_letters, retries.unwrap_or_default())
    });
    let on_failure = if options.on_failure == OnFailure::Park {
        on_failure
    } else {
        format!("{on_failure} (but a job is parked)")
    };
    let sources = if topics.is_empty() { "jobs and replays".to_owned() } else { topics.join(", ") };
    let schedule = options.schedule.map(|schedule| format!(", and a job {}", describe_schedule(schedule)));
    let sources = sources + &schedule.unwrap_or_default();
    let group = consumer
        .group
        .map(|group| format!(", group {group}, new consumers start at {start}"))
        .unwrap_or_default();
    let acknowledged = if group.is_empty() {
        "acknowledged after COMMIT"
    } else {
        "offsets committed after COMMIT, every 100 ms"
    };
    vec![
        format!("consumer {name}: {sources} → {handler}{group}"),
        format!("  key: {key_definition}, {retention}; {collisions}"),
        format!("  order: {order}; {batch} per transaction, {acknowledged}"),
        format!(
            "  on error: database failures are retried; a failing message is tried {} times with backoff \
             (timeout {}), then {on_failure}; tombstones that the handler cannot accept are {tombstones}",
            options.attempts,
            duration::compact(options.timeout),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banner_summarizes_the_options() {
        let registration = Registration {
            name: "wallet-credits",
            key_definition: "header(\"event_id\")",
            handler: "wallet::credit",
            group: Some("wallet-credits"),
            topics: &["wallet.deposits"],
        };
        let tables = Tables {
            inbox: "handstamp.inbox".into(),
            by_day: "handstamp.inbox_by_day".into(),
            dead_letters: "handstamp.dead_letters".into(),
        };
        let lines = lines(&registration, &Options::new(), &tables, true);
        let text = lines.join("\n");
        for fact in [
            "wallet-credits",
            "wallet.deposits",
            "header(\"event_id\")",
            "handstamp.inbox",
            "by partition",
            "up to 500 messages",
            "5 times",
            "30 s",
            "handstamp.dead_letters",
            "<topic>.dlq",
            "at 100 of 200",
            "every 100 ms",
        ] {
            assert!(text.contains(fact), "{fact} is missing in:\n{text}");
        }
        assert!(lines.len() <= 5);
    }
}
