use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::error::CliError;
use crate::output::OutputFormat;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::{self, progress, queues};

/// Delete a consumer's progress on a topic or queue it no longer reads, so that it stops blocking pruning
#[derive(Debug, Args)]
pub(crate) struct Drop {
    /// Consumer name
    consumer: String,
    /// Topic or queue name, from `progress list`
    #[arg(long)]
    topic: String,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Drop {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { consumer, topic, yes, format } = self;
        let known = consumers::get(pool, &consumer).await?;
        let document =
            |rows: u64| json!({ "consumer": consumer, "topic": topic, "partitions": rows, "dropped": yes });
        let queues = queues::list(pool, known.id).await?;
        if queues.iter().any(|queue| queue.source == topic) {
            let sentence = if yes {
                queues::remove(pool, &known, &topic).await?;
                format!("removed queue `{topic}` from `{consumer}`")
            } else {
                format!(
                    "would remove queue `{topic}` from `{consumer}`. Pruning would no longer wait for it. If the \
                     consumer reads it again, messages whose event keys were pruned are applied a second time\n\
                     no changes made; add --yes to confirm"
                )
            };
            return format.print(sentence, &document(0));
        }
        if yes {
            let rows = progress::drop_topic(pool, &consumer, &topic).await?;
            let sentence =
                format!("deleted the offsets of `{consumer}` for {rows} partition(s) of topic `{topic}`");
            return format.print(sentence, &document(rows));
        }
        let rows = progress::read(pool, known.id, &topic).await?.len();
        if format.json {
            return output::json(&document(rows as u64));
        }
        output::text(format_args!(
            "would delete the offsets of `{consumer}` for {rows} partition(s) of topic `{topic}`. Pruning \
             would no longer wait for this topic. If the consumer reads it again, records whose event keys were \
             pruned are applied a second time"
        ))?;
        // A worker that reads only queues leaves the registered topics unchanged.
        if known.topics.contains(&topic) && queues.is_empty() {
            output::text(format_args!(
                "the most recently started worker still reads the topic; unsubscribe it first, or it will \
                 recreate the offsets"
            ))?;
        }
        output::text("no changes made; add --yes to confirm")
    }
}
