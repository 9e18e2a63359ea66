mod cancel;
mod correct;
mod discard;
mod doubt;
mod erase;
mod expire;
mod failure_jobs;
mod format;
mod held;
mod list;
mod replay;
mod selection;
mod show;
mod state;

use clap::Subcommand;

pub(super) use self::discard::DropReport;
pub(super) use self::doubt::{doubt_warning, ids_in_doubt};
pub(super) use self::failure_jobs::Submission;
pub(super) use self::format::{attempts, document, event_key, last_error, origin};
pub(super) use self::show::job_page;
pub(super) use self::state::{LetterStates, TOOK_EFFECT, job_state, state_badge};

use super::database::Database;
use super::error::CliError;

/// Inspect, replay, correct, drop and erase dead letters
#[derive(Debug, Subcommand)]
pub(super) enum Dlq {
    List(list::List),
    Held(held::Held),
    Show(show::Show),
    Replay(replay::Replay),
    Correct(correct::Correct),
    Cancel(cancel::Cancel),
    Drop(discard::Discard),
    Erase(erase::Erase),
    Expire(expire::Expire),
}

impl Dlq {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Held(held) => database.run(held).await,
            Self::Show(show) => database.run(show).await,
            Self::Replay(replay) => database.run(replay).await,
            Self::Correct(correct) => database.run(correct).await,
            Self::Cancel(cancel) => database.run(cancel).await,
            Self::Drop(discard) => database.run(discard).await,
            Self::Erase(erase) => database.run(erase).await,
            Self::Expire(expire) => database.run(expire).await,
        }
    }
}
