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

/// Retry refused events now, without waiting for the next automatic retry
///
/// A running worker or `handstamp relay` sends them.
#[derive(Debug, Args)]
pub(crate) struct RetryEvents {
    #[command(flatten)]
    selection: EventSelection,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for RetryEvents {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let selected = self.selection.resolve(pool, false).await?;
        let ids = outbox::admin::change(pool, OutboxChange::Retry, &selected).await?;
        let text = match (ids.len(), output::ids(&ids)) {
            (0, _) => "no refused events match".to_owned(),
            (count, list) => format!(
                "scheduled {count} event(s) for retry: {list}; check the result with `handstamp outbox list`"
            ),
        };
        self.format.print(text, &json!({ "events": ids }))
    }
}
