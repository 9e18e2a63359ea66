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
    /// Include closed dead letters
    #[arg(long)]
    all: bool,
    /// Maximum number of rows
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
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
            closed: self.all,
        };
        // Fetch one extra row to detect truncation.
        let wanted = self.limit.saturating_add(1);
        let mut letters = dead_letters::select(pool, &selection, wanted).await?;
        let shown = usize::try_from(self.limit).unwrap_or(usize::MAX);
        let more = letters.len() > shown;
        letters.truncate(shown);
        let states = LetterStates::load(pool, letters.iter().map(|letter| letter.id).collect()).await?;
        if self.json {
            return output::json(&letters.iter().map(|letter| document(letter, &states)).collect::<Vec<_>>());
        }
        let mut table =
            output::table(["id", "consumer", "reason", "from", "attempts", "parked", "state", "error"]);
        for letter in &letters {
            table.add_row([
                letter.id.to_string(),
                letter.consumer.clone(),
                letter.reason.clone(),
                origin(letter),
                attempts(letter).to_string(),
                utc(letter.parked_at),
                states.describe(letter).to_string(),
                short_error(&letter.error),
            ]);
        }
        output::table_or(&table, if self.all { "no dead letters" } else { "no open dead letters" })?;
        if more {
            output::more_rows(self.limit)?;
        }
        Ok(())
    }
}
