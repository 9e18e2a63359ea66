use std::io::{IsTerminal as _, stderr};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;
use sqlx::Pool;
use tokio::time::{Instant, sleep};

use super::discard::numbers;
use super::selection::Chosen;
use crate::cli::refused::Refused;
use crate::cli::{database, output};
use crate::inbox::replays::{self, Plan, Tally};
use crate::inbox::{Store, dead_letters};

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Has the workers run dead letters again, each through the inbox of its consumer
///
/// Whatever was applied meanwhile is not applied again. With `order = key` what was parked behind a letter is run
/// after it; one that fails stays open and so does what follows it. Of all letters of a consumer, those are left out whose effects may be
/// there already (`late`, `unknown`, `transaction_ended_by_handler`): find out, then name them or their --reason.
#[derive(Debug, Args)]
pub(in crate::cli) struct Replay {
    #[command(flatten)]
    chosen: Chosen,
    /// Only show what would be run
    #[arg(long)]
    dry_run: bool,
    /// Only ask for it, and do not wait until it is done
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
    /// How long to wait while nothing happens
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    patience: u64,
    /// Print one JSON document
    #[arg(long)]
    json: bool,
}

impl database::Command for Replay {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), Refused> {
        let Self { chosen, dry_run, no_wait, patience, json } = self;
        let selection = chosen.selection(pool).await?;
        let plan = if dry_run {
            replays::plan(pool, &selection).await?
        } else {
            replays::request(pool, &selection).await?
        };
        if dry_run || no_wait || plan.letters.is_empty() {
            if json {
                output::json(&document(&plan, None))?;
            } else {
                output::text(asked(&plan, dry_run))?;
            }
            return if dry_run { Ok(()) } else { left_out(&plan) };
        }
        let tally = wait(pool, &plan, Duration::from_secs(patience)).await?;
        if json {
            output::json(&document(&plan, Some(&tally)))?;
        } else {
            output::text(told(&plan, &tally))?;
        }
        if tally.waiting > 0 {
            return Err(Refused::failed(format!(
                "{} of {} letters are not done, and nothing has happened for {patience} s: is a worker running, of this version, or \
                 busy with one of them? They stay asked for",
                tally.waiting,
                plan.letters.len()
            )));
        }
        if tally.failed > 0 {
            let first = first_failed(pool, &plan).await?;
            return Err(Refused::failed(format!(
                "{} letters failed again and stay open, the first one: {first}; `handstamp dlq show` says more",
                tally.failed
            )));
        }
        if tally.early > 0 {
            return Err(Refused::failed(format!(
                "{} dead letters stay open until earlier versions of their sequences are applied; see `handstamp dlq show`",
                tally.early
            )));
        }
        left_out(&plan)
    }
}

/// What was asked for and cannot be done is an error.
fn left_out(plan: &Plan) -> Result<(), Refused> {
    match plan.waiting.len() {
        0 => Ok(()),
        count => {
            Err(Refused::failed(format!("{count} letters that were asked for are not replayed, see above")))
        }
    }
}

/// Waits until all is done, or nothing happens any more.
async fn wait<DB: Store>(pool: &Pool<DB>, plan: &Plan, patience: Duration) -> Result<Tally, Refused> {
    let count = u64::try_from(plan.letters.len()).unwrap_or(u64::MAX);
    let target =
        if stderr().is_terminal() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
    let style = ProgressStyle::with_template("replaying {bar:30} {pos}/{len} {msg} {eta}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::with_draw_target(Some(count), target).with_style(style);
    let mut tally = replays::tally(pool, &plan.letters).await?;
    let mut moved = Instant::now();
    while tally.waiting > 0 && moved.elapsed() < patience {
        sleep(LOOK_EVERY).await;
        let now = replays::tally(pool, &plan.letters).await?;
        if now != tally {
            moved = Instant::now();
        }
        tally = now;
        bar.set_position(count - tally.waiting);
        if tally.failed > 0 {
            bar.set_message(format!("({} failed)", tally.failed));
        }
    }
    bar.finish_and_clear();
    Ok(tally)
}

async fn first_failed<DB: Store>(pool: &Pool<DB>, plan: &Plan) -> Result<String, Refused> {
    for id in &plan.letters {
        // Stored messages leave nothing behind.
        let Ok(letter) = dead_letters::show(pool, *id).await else { continue };
        if let (None, Some(error)) = (letter.closed_at, letter.replay_error) {
            return Ok(format!("letter {id}: {error}"));
        }
    }
    Ok("none any more".to_owned())
}

fn asked(plan: &Plan, dry_run: bool) -> String {
    let count = plan.letters.len();
    let mut text = match (plan.letters.is_empty(), dry_run) {
        (true, _) => "nothing is to be replayed".to_owned(),
        (false, true) => format!("{count} would be replayed, in this order: {}", numbers(&plan.letters)),
        (false, false) => format!("{count} are to be replayed by the workers: {}", numbers(&plan.letters)),
    };
    text.extend(left(plan));
    text
}

fn told(plan: &Plan, tally: &Tally) -> String {
    let mut text = format!(
        "replayed {}, found applied already {}, failed {}, closed by somebody else {}, waiting {}, stale {}, early {}",
        tally.replayed, tally.elsewhere, tally.failed, tally.closed, tally.waiting, tally.stale, tally.early
    );
    text.extend(left(plan));
    text
}

/// What was asked for and is left out.
fn left(plan: &Plan) -> impl Iterator<Item = String> {
    let undecided = (!plan.undecided.is_empty()).then(|| {
        format!(
            "\n{} left out, since their effects may be there already: {}. `handstamp dlq show` says more; then replay them by number, \
             or drop them",
            plan.undecided.len(),
            numbers(&plan.undecided)
        )
    });
    let waiting = plan.waiting.first().map(|(waiting, before)| {
        format!(
            "\n{} left out, the first one {waiting}: of its message key letter {before} comes first and was not asked for; \
             replay or drop that one",
            plan.waiting.len()
        )
    });
    undecided.into_iter().chain(waiting)
}

fn document(plan: &Plan, tally: Option<&Tally>) -> serde_json::Value {
    let waiting: Vec<_> =
        plan.waiting.iter().map(|(letter, before)| json!({ "letter": letter, "behind": before })).collect();
    let result = tally.map(|tally| {
        json!({
            "replayed": tally.replayed,
            "applied_elsewhere": tally.elsewhere,
            "failed": tally.failed,
            "closed_otherwise": tally.closed,
            "waiting": tally.waiting,
            "stale": tally.stale,
            "early": tally.early,
        })
    });
    json!({ "letters": plan.letters, "left_out": waiting, "undecided": plan.undecided, "result": result })
}
