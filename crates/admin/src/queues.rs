//! Formats the queues that consumers read, for `stats` and `progress list`.

use std::time::Duration;

use serde_json::{Value, json};

use crate::error::CliError;
use crate::output;
use crate::printable::one_line;
use crate::utc::utc;
use handstamp_core::duration;
use handstamp_inbox::consumers::queues::Queue;

/// The most characters shown of a queue's name or warning.
pub(crate) const TEXT_WIDTH: usize = 500;

pub(crate) fn document(queue: &Queue) -> Value {
    json!({
        "source": queue.source,
        "added_at": utc(queue.added_at.unix()),
        "seen_at": utc(queue.seen_at.unix()),
        "caught_up_at": queue.caught_up_at.map(|at| utc(at.unix())),
        "backlog": queue.backlog,
        "group": queue.group,
        "window_seconds": queue.window_seconds,
        "warnings": queue.warnings,
    })
}

/// Formats how long the broker keeps a message.
pub(crate) fn window(queue: &Queue) -> String {
    let window = queue.window_seconds.map(|seconds| Duration::from_secs(seconds.unsigned_abs()));
    window.map_or_else(|| "no known limit".to_owned(), duration::exact)
}

/// Prints consumers' queues and their warnings, if there are any.
pub(crate) fn print<'a>(queues: impl Iterator<Item = (&'a String, &'a Queue)>) -> Result<(), CliError> {
    let mut table =
        output::table(["consumer", "queue", "backlog", "broker retention", "last seen", "caught up"]);
    let mut warnings = Vec::new();
    for (consumer, queue) in queues {
        let source = one_line(&queue.source, TEXT_WIDTH);
        warnings.extend(
            queue.warnings.iter().map(|text| format!("\nwarning: {source}: {}", one_line(text, TEXT_WIDTH))),
        );
        let caught_up = queue.caught_up_at.map_or_else(|| "not yet".to_owned(), |at| utc(at.unix()));
        let backlog = queue.backlog.map_or_else(|| "-".to_owned(), |messages| messages.to_string());
        table.add_row([
            consumer.clone(),
            source,
            backlog,
            window(queue),
            utc(queue.seen_at.unix()),
            caught_up,
        ]);
    }
    if table.is_empty() {
        return Ok(());
    }
    output::text(format_args!("\n{}{}", table.trim_fmt(), warnings.concat()))
}
