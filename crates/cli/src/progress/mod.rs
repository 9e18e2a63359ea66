mod adopt;
mod change;
mod drop;
mod kafka_view;
mod list;
mod reset;

pub(super) use self::kafka_view::{KafkaView, fetch_views};
use clap::Subcommand;

use super::database::Database;
use super::error::CliError;

/// Show and change consumer offsets
#[derive(Debug, Subcommand)]
pub(super) enum Progress {
    List(list::List),
    Adopt(adopt::Adopt),
    Reset(reset::Reset),
    Drop(drop::Drop),
}

impl Progress {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Adopt(adopt) => database.run(adopt).await,
            Self::Reset(reset) => database.run(reset).await,
            Self::Drop(drop) => database.run(drop).await,
        }
    }
}
