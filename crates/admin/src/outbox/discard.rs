use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::selection::EventSelection;
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox;
use handstamp_inbox::outbox::admin::OutboxChange;

/// Delete events without publishing them, which unblocks later events with the same message key
///
/// This cannot be undone. Use `outbox show --json` to save an event first.
#[derive(Debug, Args)]
pub(crate) struct DropEvents {
    #[command(flatten)]
    selection: EventSelection,
    /// With --consumer, --via or --topic, also drop blocked and queued events
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for DropEvents {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let mut ids = self.selection.resolve(pool, self.all).await?;
        if self.yes {
            ids = outbox::admin::change(pool, OutboxChange::Drop, &ids).await?;
        }
        let text = match (ids.len(), output::ids(&ids)) {
            (0, _) => "no events to drop".to_owned(),
            (count, list) if self.yes => format!("dropped {count} event(s): {list}"),
            (count, list) => format!(
                "would drop {count} event(s): {list}. They would never be published; add --yes to confirm"
            ),
        };
        self.format.print(text, &json!({ "dropped": self.yes, "events": ids }))
    }
}
