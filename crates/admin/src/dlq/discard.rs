use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::selection::SelectionArgs;
use super::{Submission, doubt_warning, ids_in_doubt};
use crate::error::CliError;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::calls::{self, Verdict};
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJobCounts};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::failure::Failure;

/// Close dead letters permanently, without applying their messages
///
/// Messages that only wait behind a dead letter stay and run next, unless you select them by ID or with --reason.
/// Later copies that are waiting are closed too. One that arrives afterwards is parked as `resent`.
///
/// A job whose handler has `on_dead` gets its failure job, unless it already has one. If it may have taken effect,
/// look it up at the provider, and add --acted or --not-acted.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct Discard {
    #[command(flatten)]
    args: SelectionArgs,
    /// The calls in doubt took effect. Their messages count as applied, but no handler records that in your tables
    #[arg(long, conflicts_with = "not_acted")]
    acted: bool,
    /// The calls in doubt had no effect, so their jobs get their failure jobs
    #[arg(long)]
    not_acted: bool,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// What a drop has done, or would do.
pub(crate) struct DropReport {
    pub(crate) letters: Vec<i64>,
    /// Those whose call in progress would make the drop fail.
    pub(crate) calling: Vec<i64>,
    /// Those that have never failed.
    pub(crate) waiting: Vec<i64>,
    /// Why the drop would be refused. Only a preview has this.
    pub(crate) objection: Option<String>,
    pub(crate) in_doubt: Option<Vec<i64>>,
    pub(crate) failure_jobs: Option<FailureJobCounts>,
}

impl DropReport {
    /// Drops the selection if that `is_confirmed`.
    pub(crate) async fn of<DB: Store>(
        pool: &Pool<DB>,
        selection: &Selection,
        verdict: Option<Verdict>,
        is_confirmed: bool,
    ) -> Result<Self, Failure> {
        let (letters, calling, failure_jobs) = if is_confirmed {
            let dropped = replays::drop_with_verdict(pool, selection, verdict).await?;
            (dropped.ids, Vec::new(), Some(dropped.failure_jobs))
        } else {
            let letters = replays::preview_drop(pool, selection, verdict).await?;
            let calling = calls::rows_calling(pool, &letters).await?;
            let expected = failure_jobs::expected_with_verdict(pool, &letters, verdict).await?;
            (letters, calling, expected)
        };
        let in_doubt =
            if verdict.is_some() { Some(Vec::new()) } else { ids_in_doubt(pool, &letters).await? };
        let waiting = replays::only_waiting(pool, &letters).await?;
        let objection =
            if is_confirmed { None } else { replays::drop_objection(pool, &letters, verdict).await? };
        Ok(Self { letters, calling, waiting, objection, in_doubt, failure_jobs })
    }
}

impl database::Command for Discard {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let selection = self.args.resolve(pool).await?;
        let verdict = self.acted.then_some(Verdict::Acted).or(self.not_acted.then_some(Verdict::NotActed));
        let DropReport { letters, calling, waiting, objection, in_doubt, failure_jobs } =
            DropReport::of(pool, &selection, verdict, self.yes).await?;
        if self.json {
            return output::json(&json!({
                "dropped": self.yes,
                "letters": letters,
                "may_have_acted": in_doubt,
                "calling": calling,
                "failure_jobs": failure_jobs,
            }));
        }
        let lost = if waiting.is_empty() {
            String::new()
        } else {
            format!(
                "\n{} of them never failed, and only waited for their turn: {}",
                waiting.len(),
                output::ids(&waiting)
            )
        };
        let warning = lost
            + &Submission::of(self.yes).line(failure_jobs.as_ref())
            + &doubt_warning("dead letters", in_doubt.as_deref());
        let (count, ids) = (letters.len(), output::ids(&letters));
        if letters.is_empty() {
            output::text("no open dead letters match")
        } else if let Some(objection) = objection.filter(|_| calling.is_empty()) {
            output::text(format_args!("would drop nothing, because {objection}{warning}"))
        } else if self.acted && calling.is_empty() {
            let (verb, advice) =
                if self.yes { ("recorded", "") } else { ("would record", "; add --yes to confirm") };
            output::text(format_args!(
                "{verb} {count} dead letter(s) as applied: {ids}. No handler writes their results to your tables{advice}"
            ))
        } else if self.yes {
            output::text(format_args!(
                "dropped {count} dead letter(s): {ids}. Any others that were blocked behind them run next{warning}"
            ))
        } else if calling.is_empty() {
            output::text(format_args!(
                "would drop {count} dead letter(s): {ids}. Their messages would never be applied, and any others \
                 blocked behind them would run; add --yes to confirm{warning}"
            ))
        } else {
            output::text(format_args!(
                "would drop nothing until the external calls of {} have ended, and then {count} dead letter(s): \
                 {ids}{warning}",
                output::ids(&calling)
            ))
        }
    }
}
