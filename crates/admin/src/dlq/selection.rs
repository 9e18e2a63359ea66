use clap::Args;
use sqlx::Pool;

use crate::error::CliError;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::{self, Selection};

/// Selects the dead letters that a command acts on.
#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// Dead letter IDs from `dlq list`, or a consumer's name
    #[arg(value_name = "ID")]
    targets: Vec<String>,
    /// Select this consumer's dead letters
    #[arg(long, value_name = "NAME")]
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
}

impl SelectionArgs {
    /// Validates the arguments and converts them to a selection.
    pub(super) async fn resolve<DB: Store>(self, pool: &Pool<DB>) -> Result<Selection, CliError> {
        if self.targets.is_empty() && self.consumer.is_none() {
            return Err(CliError::usage(
                "specify dead letter IDs or a consumer (as NAME or --consumer NAME); --reason and --topic only narrow the selection",
            ));
        }
        self.resolve_or_all(pool).await
    }

    /// Like [`Self::resolve`], but selects all consumers if the arguments name neither one nor any ID.
    pub(super) async fn resolve_or_all<DB: Store>(self, pool: &Pool<DB>) -> Result<Selection, CliError> {
        let Self { targets, mut consumer, reason, topic, tenant } = self;
        let mut letters = Vec::new();
        for target in targets {
            match (target.parse(), &consumer) {
                (Ok(id), _) => letters.push(id),
                (Err(_), Some(other)) if *other != target => {
                    return Err(CliError::usage(format!(
                        "`{target}` is not an ID, and the consumer is already `{other}`"
                    )));
                }
                (Err(_), _) => consumer = Some(target),
            }
        }
        if let Some(consumer) = &consumer {
            consumers::get(pool, consumer).await?;
        }
        for id in &letters {
            dead_letters::show(pool, *id).await?;
        }
        Ok(Selection { letters, consumer, reason, topic, tenant, closed: false })
    }
}
