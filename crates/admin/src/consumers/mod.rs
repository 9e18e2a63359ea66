mod accept_key;
mod admit;
#[cfg(feature = "kafka")]
mod end_switch;
mod import;
mod list;
mod merge;
mod move_keys;
pub(crate) mod pause;
mod release;
mod rename;
mod start_over;

use clap::Subcommand;

use super::database::Database;
use super::error::CliError;

/// List and change registered consumers
#[derive(Debug, Subcommand)]
pub(super) enum Consumers {
    List(list::List),
    Pause(pause::Pause),
    Resume(pause::Resume),
    AcceptKey(accept_key::AcceptKey),
    Rename(rename::Rename),
    Merge(merge::Merge),
    Admit(admit::Admit),
    Move(move_keys::Move),
    Release(release::Release),
    StartOver(start_over::StartOver),
    Import(import::Import),
    #[cfg(feature = "kafka")]
    EndSwitch(end_switch::EndSwitch),
}

impl Consumers {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Pause(pause) => database.run(pause).await,
            Self::Resume(resume) => database.run(resume).await,
            Self::AcceptKey(accept_key) => database.run(accept_key).await,
            Self::Rename(rename) => database.run(rename).await,
            Self::Merge(merge) => database.run(merge).await,
            Self::Admit(admit) => database.run(admit).await,
            Self::Move(moving) => database.run(moving).await,
            Self::Release(release) => database.run(release).await,
            Self::StartOver(start_over) => database.run(start_over).await,
            Self::Import(import) => database.run(import).await,
            #[cfg(feature = "kafka")]
            Self::EndSwitch(end_switch) => database.run(end_switch).await,
        }
    }
}
