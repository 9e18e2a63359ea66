use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::selection::SelectionArgs;
use super::{Submission, doubt_warning, ids_in_doubt};
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::{failure_jobs, replays};

/// Cancel scheduled replays, leaving the dead letters open
///
/// This also stops their scheduled retries, and a deploy no longer releases them. A handler that is already running finishes, and its
/// message stays stopped if it fails. Replays that wait behind a cancelled one are also cancelled.
/// `stored` and `early` messages, and jobs that were never parked, are not affected.
#[derive(Debug, Args)]
pub(crate) struct Cancel {
    #[command(flatten)]
    args: SelectionArgs,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Cancel {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let letters = replays::cancel(pool, &self.args.resolve(pool).await?).await?;
        let in_doubt = ids_in_doubt(pool, &letters).await?;
        let deferred = failure_jobs::expected(pool, &letters).await?;
        let warning = Submission::Deferred.line(deferred.as_ref())
            + &doubt_warning("dead letters", in_doubt.as_deref());
        let text = match letters.len() {
            0 => "no scheduled replays match".to_owned(),
            count => format!("cancelled {count} replay(s): {}{warning}", output::ids(&letters)),
        };
        self.format.print(text, &json!({ "letters": letters, "may_have_acted": in_doubt }))
    }
}
