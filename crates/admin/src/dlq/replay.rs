use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use serde_json::json;
use sqlx::Pool;
use tokio::time::{Instant, sleep};

use super::Submission;
use super::selection::SelectionArgs;
use crate::error::CliError;
use crate::{database, output};
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJobCounts};
use handstamp_inbox::dead_letters::replay_plan::{ReplayLimits, ReplayPlan};
use handstamp_inbox::dead_letters::replays::{self, ReplayProgress};
use handstamp_inbox::dead_letters::{self, Selection};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Ask running workers to replay dead letters
///
/// Replays go through the inbox, so duplicates are skipped. Messages blocked behind a
/// dead letter are replayed after it, and stay open if it fails.
///
/// Without IDs, this only previews the replay until you add --yes. It then skips dead letters that are `rejected` or a `collision`, or
/// may already have taken effect (`late`, `unknown`, `transaction_ended_by_handler`). Check those first, then select them by ID or --reason. One that is `resent` needs its ID. A job whose
/// failure job (`on_dead`) was submitted needs its ID and --despite-failure-job, and is refused until that job has ended.
///
/// Ctrl-C cancels the replays that have not started, as does `handstamp dlq cancel`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub(crate) struct Replay {
    #[command(flatten)]
    args: SelectionArgs,
    /// Replay only the oldest N dead letters
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroUsize>,
    /// Spread the replays over time at this rate, such as 50 or 0.5. The consumer must not be paused
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    rate: Option<f64>,
    /// Run jobs whose failure jobs, such as refunds, have applied or were cancelled. They get no second one
    #[arg(long)]
    despite_failure_job: bool,
    /// Show what would be replayed, without scheduling it
    #[arg(long)]
    dry_run: bool,
    /// Confirm a replay that selects a consumer instead of IDs
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    /// Schedule the replay and exit without waiting
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// Stop waiting after this long without progress
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    patience: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for Replay {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { args, limit, rate, despite_failure_job, dry_run, yes, no_wait, patience, json } = self;
        let limits = ReplayLimits { count: limit.map(NonZeroUsize::get), rate, despite_failure_job };
        let selection = args.resolve(pool).await?;
        let is_unconfirmed = selection.letters.is_empty() && !yes && !dry_run;
        let dry_run = dry_run || is_unconfirmed;
        let mut interrupt = pin!(tokio::signal::ctrl_c());
        // The first poll installs the handler, so no replay is scheduled that Ctrl-C would leave behind.
        if !dry_run
            && !no_wait
            && let Some(result) = interrupt.as_mut().now_or_never()
        {
            result.map_err(|error| CliError::failed(format!("cannot listen for Ctrl-C: {error}")))?;
            return Err(CliError::failed("interrupted; nothing was scheduled"));
        }
        if rate.is_some() && !dry_run {
            refuse_paused(pool, &selection, limits).await?;
        }
        let plan = if dry_run {
            replays::plan(pool, &selection, limits).await?
        } else {
            replays::request_limited(pool, &selection, limits).await?
        };
        if dry_run || no_wait || plan.letters.is_empty() {
            let expected = failure_jobs::expected_of_replay(pool, &plan).await?;
            if json {
                output::json(&document(&plan, None, expected.as_ref()))?;
            } else {
                output::text(describe_plan(&plan, dry_run) + &Submission::OnFailure.line(expected.as_ref()))?;
            }
            // A script that used to replay must not appear to succeed.
            if is_unconfirmed && !plan.letters.is_empty() {
                return Err(CliError::failed("nothing was scheduled; add --yes to confirm"));
            }
            return if dry_run { Ok(()) } else { fail_if_skipped(&plan) };
        }
        let timeout = Duration::from_secs(patience).saturating_add(limits.delay(1));
        let (progress, interrupted) = tokio::select! {
            progress = wait(pool, &plan, timeout) => (progress?, false),
            _ = interrupt => (cancel(pool, &plan, selection.consumer).await?, true),
        };
        let submitted = failure_jobs::submitted_by_replay(pool, &plan).await?;
        if json {
            output::json(&document(&plan, Some(&progress), submitted.as_ref()))?;
        } else {
            output::text(describe_result(&plan, &progress) + &Submission::Done.line(submitted.as_ref()))?;
        }
        if interrupted || progress.cancelled > 0 {
            return Err(CliError::failed(format!(
                "cancelled {} replay(s); their dead letters stay open unless a handler was already running",
                progress.cancelled
            )));
        }
        if progress.waiting > 0 {
            return Err(CliError::failed(format!(
                "{} of {} replay(s) are still scheduled after {patience} s without progress; check that an \
                 up-to-date worker is running, and that its consumer is neither paused nor stuck",
                progress.waiting,
                plan.letters.len()
            )));
        }
        if progress.failed > 0 {
            let first = first_failed(pool, &plan).await?;
            return Err(CliError::failed(format!(
                "{} dead letter(s) failed again and stay open (see `handstamp dlq show`); first failure: \
                 {first}",
                progress.failed
            )));
        }
        if progress.early > 0 {
            return Err(CliError::failed(format!(
                "{} dead letters stay open until earlier versions of their sequences are applied; see `handstamp dlq show`",
                progress.early
            )));
        }
        fail_if_skipped(&plan)
    }
}

/// A rate only spreads the due times, so whatever has become due during a pause would then run at once.
async fn refuse_paused<DB: Store>(
    pool: &Pool<DB>,
    selection: &Selection,
    limits: ReplayLimits,
) -> Result<(), CliError> {
    let letters = replays::plan(pool, selection, limits).await?.letters;
    let paused = pauses::list(pool).await?;
    match replays::consumers_of(pool, &letters).await?.into_iter().find(|(id, _)| paused.contains_key(id)) {
        None => Ok(()),
        Some((_, name)) => Err(CliError::failed(format!(
            "nothing was scheduled, because `{}` is paused; resume it first, or the replays that become due meanwhile would exceed --rate",
            Escaped(name)
        ))),
    }
}

fn rate(text: &str) -> Result<f64, &'static str> {
    let rate = text.parse().ok().filter(|rate: &f64| rate.is_finite() && *rate >= 0.001);
    rate.ok_or("expected a number of replays per second, at least 0.001")
}

async fn cancel<DB: Store>(
    pool: &Pool<DB>,
    plan: &ReplayPlan,
    consumer: Option<String>,
) -> Result<ReplayProgress, CliError> {
    let selection = Selection { letters: plan.letters.clone(), consumer, ..Selection::default() };
    replays::cancel(pool, &selection).await.map_err(|failure| {
        CliError::failed(format!("{failure}; the replay may still be running, so use `handstamp dlq cancel`"))
    })?;
    Ok(replays::progress(pool, &plan.letters).await?)
}

/// Fails if any requested dead letter was skipped because it is blocked.
fn fail_if_skipped(plan: &ReplayPlan) -> Result<(), CliError> {
    match plan.waiting.len() {
        0 => Ok(()),
        count => Err(CliError::failed(format!("skipped {count} blocked dead letter(s)"))),
    }
}

/// Waits until all replays finish, or until `patience` elapses without progress.
async fn wait<DB: Store>(
    pool: &Pool<DB>,
    plan: &ReplayPlan,
    patience: Duration,
) -> Result<ReplayProgress, CliError> {
    let count = u64::try_from(plan.letters.len()).unwrap_or(u64::MAX);
    let bar = output::progress_bar("replaying", count);
    let mut progress = replays::progress(pool, &plan.letters).await?;
    let mut last_progress = Instant::now();
    while progress.waiting > 0 && last_progress.elapsed() < patience {
        sleep(POLL_INTERVAL).await;
        let now = replays::progress(pool, &plan.letters).await?;
        if now != progress {
            last_progress = Instant::now();
        }
        progress = now;
        bar.set_position(count - progress.waiting);
        if progress.failed > 0 {
            bar.set_message(format!("({} failed)", progress.failed));
        }
    }
    bar.finish_and_clear();
    Ok(progress)
}

async fn first_failed<DB: Store>(pool: &Pool<DB>, plan: &ReplayPlan) -> Result<String, CliError> {
    for id in &plan.letters {
        // A stored message's row is deleted once it has been processed.
        let Ok(letter) = dead_letters::show(pool, *id).await else { continue };
        if let (None, Some(error)) = (letter.closed_at, letter.replay_error) {
            return Ok(format!("dead letter {id}: {}", Escaped(error)));
        }
    }
    Ok("no longer available".to_owned())
}

fn describe_plan(plan: &ReplayPlan, dry_run: bool) -> String {
    if let Some(cause) = &plan.refusal {
        return format!("would replay nothing, because {}", Escaped(cause));
    }
    let count = plan.letters.len();
    let mut text = match (plan.letters.is_empty(), dry_run) {
        (true, _) => "no dead letters to replay".to_owned(),
        (false, true) => format!("would replay {count} dead letter(s): {}", output::ids(&plan.letters)),
        (false, false) => {
            format!("scheduled {count} dead letter(s) for replay: {}", output::ids(&plan.letters))
        }
    };
    text.extend(describe_exceptions(plan));
    text
}

fn describe_result(plan: &ReplayPlan, progress: &ReplayProgress) -> String {
    let mut text = format!(
        "replayed {}, already applied {}, failed {}, closed elsewhere {}, waiting {}, stale {}, early {}",
        progress.replayed,
        progress.elsewhere,
        progress.failed,
        progress.closed,
        progress.waiting,
        progress.stale,
        progress.early
    );
    text.extend(describe_exceptions(plan));
    text
}

/// Describes the requested dead letters that the plan skips, or replays despite a failure job or later messages.
fn describe_exceptions(plan: &ReplayPlan) -> impl Iterator<Item = String> {
    let undecided = (!plan.undecided.is_empty()).then(|| {
        format!(
            "\nskipped {} that were rejected or resent, collide, may already have taken effect, or have a failure job: {}. Check them with \
             `handstamp dlq show`, then replay them by ID or (unless `resent`) by --reason, or drop them",
            plan.undecided.len(),
            output::ids(&plan.undecided)
        )
    });
    let waiting = plan.waiting.first().map(|(waiting, before)| {
        format!(
            "\nskipped {} to keep message key order: {waiting} is blocked by dead letter {before}; replay or drop \
             that one first",
            plan.waiting.len()
        )
    });
    let followed = (!plan.followed.is_empty()).then(|| {
        format!(
            "\nthese already had a failure job, and get no other if they fail: {}",
            output::ids(&plan.followed)
        )
    });
    let over_limit = (!plan.over_limit.is_empty()).then(|| {
        format!("\nskipped {} over the limit: {}", plan.over_limit.len(), output::ids(&plan.over_limit))
    });
    let overtaken = (!plan.overtaken.is_empty()).then(|| {
        format!(
            "\nthese may have been overtaken, so they can overwrite the changes of later messages with their keys: {}",
            output::ids(&plan.overtaken)
        )
    });
    let more =
        plan.has_more.then(|| "\nany further messages that were blocked behind these follow them".to_owned());
    more.into_iter().chain(undecided).chain(waiting).chain(over_limit).chain(followed).chain(overtaken)
}

fn document(
    plan: &ReplayPlan,
    progress: Option<&ReplayProgress>,
    failure_jobs: Option<&FailureJobCounts>,
) -> serde_json::Value {
    let waiting: Vec<_> =
        plan.waiting.iter().map(|(letter, before)| json!({ "letter": letter, "behind": before })).collect();
    let result = progress.map(|progress| {
        json!({
            "replayed": progress.replayed,
            "applied_elsewhere": progress.elsewhere,
            "failed": progress.failed,
            "closed_otherwise": progress.closed,
            "waiting": progress.waiting,
            "stale": progress.stale,
            "early": progress.early,
            "cancelled": progress.cancelled,
        })
    });
    json!({
        "letters": plan.letters,
        "left_out": waiting,
        "undecided": plan.undecided,
        "overtaken": plan.overtaken,
        "over_limit": plan.over_limit,
        "refusal": plan.refusal,
        "result": result,
        "failure_jobs": failure_jobs,
    })
}
