use std::time::Duration;

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::selection::SelectionArgs;
use crate::error::CliError;
use crate::find::Outgoing;
use crate::keys::{self, KeyEncoding};
use crate::output::OutputFormat;
use crate::{database, output};
use handstamp_core::duration;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::erasure::{self, ErasureFilter, Unerased};
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::jobs::{JobRef, by_id};
use handstamp_inbox::keys::key_names;

/// Erase the payload, headers, message key, tenant, timer name and errors of closed dead letters
///
/// Open messages are never erased, and nor are the timers and unsent events of a key. With --yes, the command exits
/// with 1 if any match.
#[derive(Debug, Args)]
pub(crate) struct Erase {
    #[command(flatten)]
    args: SelectionArgs,
    /// Only this event key, written as for `seen`. Needs a consumer
    #[arg(long, value_name = "KEY")]
    event_key: Option<String>,
    /// Type of --event-key, overriding the consumer's key definition
    #[arg(long = "as", value_enum, value_name = "KIND", requires = "event_key")]
    kind: Option<KeyEncoding>,
    /// Only this message key, as `dlq show` prints it. Searches all consumers unless one is named
    #[arg(long, value_name = "KEY")]
    message_key: Option<String>,
    /// Only those closed at least this long ago, such as 30d. Searches all consumers unless one is named
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    older_than: Option<Duration>,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Erase {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let selection = if self.message_key.is_some() || self.older_than.is_some() {
            self.args.resolve_or_all(pool).await?
        } else {
            self.args.resolve(pool).await?
        };
        let consumer = selection.consumer.as_deref();
        let event_key = match (&self.event_key, consumer) {
            (Some(key), Some(name)) => Some(keys::parse(&consumers::get(pool, name).await?, key, self.kind)?),
            (Some(_), None) => {
                return Err(CliError::usage("--event-key needs a consumer; add --consumer NAME"));
            }
            (None, _) => None,
        };
        // A timer becomes a dead letter, so this order misses none that fires in between.
        let Outgoing { timers, events } = match &self.message_key {
            Some(key) => Outgoing::of(pool, key, consumer, u32::MAX).await?,
            None => Outgoing::default(),
        };
        let mut timers: Vec<_> = timers.into_iter().map(|timer| timer.id).collect();
        if let Some((consumer, id)) = consumer.zip(self.event_key.as_deref()) {
            match by_id::find(pool, &JobRef::untyped(consumer, id)).await {
                Err(other_key) if other_key.kind() == FailureKind::Configuration => {}
                job => timers.extend(job?.and_then(|job| job.timer)),
            }
        }
        let events: Vec<_> = events.into_iter().map(|event| event.id).collect();
        let named_key = self.message_key.as_deref().and_then(key_names::named_by);
        let message_key = self.message_key.map(String::into_bytes);
        let filter = ErasureFilter { event_key, message_key, named_key, closed_for: self.older_than };
        let Unerased { closed, open } = erasure::find(pool, &selection, &filter).await?;
        let letters = if self.yes { erasure::erase(pool, consumer, &closed).await? } else { closed };
        let document = json!({ "erased": self.yes, "letters": letters, "open": open, "timers": timers, "events": events });
        self.format.print(summary(&letters, self.yes), &document)?;
        let remaining = [
            (open.len(), output::ids(&open), "matching message(s) are open", "apply or drop them"),
            (
                timers.len(),
                output::ids(&timers),
                "timer(s) are waiting",
                "end them with `handstamp timers cancel`",
            ),
            (
                events.len(),
                output::ids(&events),
                "event(s) are unsent",
                "wait for the relay or use `handstamp outbox drop`",
            ),
        ];
        let remaining = remaining.into_iter().filter(|(count, ..)| *count > 0);
        let remaining: Vec<_> = remaining
            .map(|(count, ids, state, remedy)| {
                format!("{count} {state} and keep their contents: {ids}; {remedy}")
            })
            .collect();
        if remaining.is_empty() {
            return Ok(());
        }
        let text = format!("{}, then repeat this command", remaining.join(". "));
        match (self.yes, self.format.json) {
            (true, _) => Err(CliError::failed(text)),
            (false, false) => output::text(text),
            (false, true) => Ok(()),
        }
    }
}

fn summary(letters: &[i64], is_erased: bool) -> String {
    let (count, ids) = (letters.len(), output::ids(letters));
    if letters.is_empty() {
        "no closed dead letters with contents match".to_owned()
    } else if is_erased {
        format!("erased {count} dead letter(s): {ids}")
    } else {
        format!("would erase {count} dead letter(s): {ids}. This cannot be undone; add --yes to confirm")
    }
}
