use clap::Args;
use sqlx::Pool;

use crate::error::CliError;
use handstamp_inbox::store::dead_letters::Selection;
use handstamp_inbox::store::{Store, consumers, dead_letters};

/// Selects the open dead letters that a command acts on.
#[derive(Debug, Args)]
pub(super) struct Chosen {
    /// Dead letter IDs, from `dlq list`
    #[arg(value_name = "ID")]
    letters: Vec<i64>,
    /// Select this consumer's open dead letters
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Only this reason, such as `failed` or `decode`
    #[arg(long)]
    reason: Option<String>,
    /// Only this topic or queue
    #[arg(long)]
    topic: Option<String>,
}

impl Chosen {
    /// Validates the arguments and converts them to a selection.
    pub(super) async fn selection<DB: Store>(self, pool: &Pool<DB>) -> Result<Selection, CliError> {
        if self.letters.is_empty() && self.consumer.is_none() {
            return Err(CliError::usage(
                "specify dead letter IDs or --consumer; --reason and --topic only narrow the selection",
            ));
        }
        if let Some(consumer) = &self.consumer {
            consumers::get(pool, consumer).await?;
        }
        for id in &self.letters {
            dead_letters::show(pool, *id).await?;
        }
        let Self { letters, consumer, reason, topic } = self;
        Ok(Selection { letters, consumer, reason, topic, closed: false })
    }
}
