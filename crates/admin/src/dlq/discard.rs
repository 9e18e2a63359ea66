use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::selection::SelectionArgs;
use super::{doubt_warning, ids_in_doubt};
use crate::error::CliError;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::replays;

/// Close dead letters permanently, without applying their messages
///
/// A job whose handler has `on_dead` gets its failure job, unless it already has one.
#[derive(Debug, Args)]
pub(crate) struct Discard {
    #[command(flatten)]
    args: SelectionArgs,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for Discard {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let selection = self.args.resolve(pool).await?;
        let letters = if self.yes {
            replays::drop_letters(pool, &selection).await?
        } else {
            replays::selected(pool, &selection).await?
        };
        let in_doubt = ids_in_doubt(pool, &letters).await?;
        if self.json {
            return output::json(
                &json!({ "dropped": self.yes, "letters": letters, "may_have_acted": in_doubt }),
            );
        }
        let warning = doubt_warning("dead letters", in_doubt.as_deref());
        let count = letters.len();
        if letters.is_empty() {
            output::text("no open dead letters match")
        } else if self.yes {
            output::text(format_args!(
                "dropped {count} dead letter(s): {}. Any that were blocked behind them run next{warning}",
                output::ids(&letters)
            ))
        } else {
            output::text(format_args!(
                "would drop {count} dead letter(s): {}. Their messages would never be applied, and any \
                 blocked behind them would run; add --yes to confirm{warning}",
                output::ids(&letters)
            ))
        }
    }
}
