#[cfg(feature = "kafka")]
mod adopt;
#[cfg(feature = "kafka")]
mod apply_filtered;
#[cfg(feature = "kafka")]
mod change;
mod drop;
mod kafka_view;
mod list;
#[cfg(feature = "kafka")]
mod reset;

#[cfg(feature = "kafka")]
pub(super) use self::change::consumer_and_admin;
pub(super) use self::kafka_view::{KafkaView, fetch_views};
use clap::Subcommand;

use super::database::Database;
use super::error::CliError;

/// Show and change consumer offsets
#[derive(Debug, Subcommand)]
pub(super) enum Progress {
    List(list::List),
    #[cfg(feature = "kafka")]
    Adopt(adopt::Adopt),
    #[cfg(feature = "kafka")]
    Reset(reset::Reset),
    #[cfg(feature = "kafka")]
    ApplyFiltered(apply_filtered::ApplyFiltered),
    Drop(drop::Drop),
}

impl Progress {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            #[cfg(feature = "kafka")]
            Self::Adopt(adopt) => database.run(adopt).await,
            #[cfg(feature = "kafka")]
            Self::Reset(reset) => database.run(reset).await,
            #[cfg(feature = "kafka")]
            Self::ApplyFiltered(apply_filtered) => database.run(apply_filtered).await,
            Self::Drop(drop) => database.run(drop).await,
        }
    }
}
