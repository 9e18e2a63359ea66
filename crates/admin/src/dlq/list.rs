use clap::Args;
use sqlx::Pool;

use super::LetterStates;
use super::format::{attempts, document, origin};
use crate::error::CliError;
use crate::printable::short_error;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::waiting::WaitingRow;

/// List dead letters, newest first
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only this consumer
    consumer: Option<String>,
    /// Only this reason, such as `failed` or `decode`
    #[arg(long)]
    reason: Option<String>,
    /// Only this topic or queue
    #[arg(long)]
    topic: Option<String>,
    /// Only this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Include closed dead letters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    listing: output::Listing,
}

impl database::Command for List {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        if let Some(consumer) = &self.consumer {
            consumers::get(pool, consumer).await?;
        }
        let selection = Selection {
            letters: Vec::new(),
            consumer: self.consumer,
            reason: self.reason,
            topic: self.topic,
            tenant: self.tenant,
            closed: self.all,
        };
        let letters = dead_letters::summaries(pool, &selection, self.listing.to_fetch()).await?;
        let states = LetterStates::load(pool, letters.iter().map(|letter| letter.id).collect()).await?;
        let columns = ["id", "consumer", "reason", "from", "attempts", "parked", "state", "error"];
        let cells = |letter: &WaitingRow| {
            [
                letter.id.to_string(),
                letter.consumer.clone(),
                letter.reason.clone(),
                origin(letter),
                attempts(letter).to_string(),
                utc(letter.parked_at),
                states.describe(letter).to_string(),
                short_error(&letter.error),
            ]
        };
        let empty = if self.all { "no dead letters" } else { "no open dead letters" };
        self.listing.print(&letters, |letter| document(letter, &states), columns, cells, empty)
    }
}
