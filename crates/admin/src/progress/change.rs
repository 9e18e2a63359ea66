use std::sync::Arc;

use serde_json::{Value, json};
use sqlx::Pool;

use crate::error::CliError;
use crate::output::{self, OutputFormat};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::progress::{self, Progress, TrackedPartition, moves};
use handstamp_inbox::consumers::{self, switches};
use handstamp_inbox::db::Consumer;
use handstamp_kafka::{Admin, Kafka, TopicLog};

/// A consumer's new start offset for one partition.
#[derive(Debug)]
pub(super) struct Change {
    before: Option<Progress>,
    partition: TrackedPartition,
    next: i64,
}

/// The planned changes to a consumer's progress on one topic.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    consumer: &'a Consumer,
    changes: Vec<Change>,
}

impl<'a> Plan<'a> {
    /// Plans to set these partitions to these offsets.
    pub(super) async fn new<DB: Store>(
        pool: &Pool<DB>,
        consumer: &'a Consumer,
        topic: &str,
        log: &TopicLog,
        offsets: impl IntoIterator<Item = (i32, i64)>,
    ) -> Result<Self, CliError> {
        let rows = progress::read(pool, consumer.id, topic).await?;
        let (topic, cluster) = (Arc::from(topic), Arc::from(log.cluster.as_str()));
        let changes = offsets.into_iter().map(|(partition, next)| Change {
            before: rows.iter().find(|row| row.partition.partition == partition).cloned(),
            partition: TrackedPartition {
                topic: Arc::clone(&topic),
                partition,
                cluster: Arc::clone(&cluster),
                topic_id: log.id,
                incarnation: 1,
            },
            next,
        });
        Ok(Self { consumer, changes: changes.collect() })
    }

    /// Returns each row of the current log that would not move forward, with its new offset.
    pub(super) fn rewinds(&self) -> impl Iterator<Item = (&Progress, i64)> {
        self.changes.iter().filter_map(|change| {
            let before = change.before.as_ref().filter(|before| change.is_same_log(before))?;
            (change.next <= before.next).then_some((before, change.next))
        })
    }

    /// Refuses to move the consumer back to records that only a predecessor has read.
    pub(super) async fn require_own_records<DB: Store>(&self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Consumer { id, name, .. } = self.consumer;
        if switches::find(pool, *id).await?.is_none() {
            return Ok(());
        }
        for (before, next) in self.rewinds() {
            if moves::enters_skipped(pool, *id, before, next).await? {
                return Err(CliError::failed(format!(
                    "`{name}` took over from another consumer, and has not read all of {}[{}] from offset {next}. It would \
                     apply again each event whose id that consumer had pruned; choose a later offset, or use \
                     `progress reset` with --despite-predecessor",
                    before.partition.topic, before.partition.partition
                )));
            }
        }
        Ok(())
    }

    /// Prints the plan and applies it if `is_confirmed` is set. If not, prints the message `otherwise`.
    pub(super) async fn execute<DB: Store>(
        &self,
        pool: &Pool<DB>,
        is_confirmed: bool,
        otherwise: &str,
        format: OutputFormat,
    ) -> Result<(), CliError> {
        if !format.json {
            self.show()?;
        }
        if !is_confirmed {
            return format.print(otherwise, &self.document(false));
        }
        self.apply(pool).await?;
        let sentence = format!(
            "updated the offsets of `{}`; running workers pick them up within seconds and still skip \
             duplicates",
            self.consumer.name
        );
        format.print(sentence, &self.document(true))
    }

    fn document(&self, changed: bool) -> Value {
        let partitions = self.changes.iter().map(|change| {
            json!({
                "topic": &*change.partition.topic,
                "partition": change.partition.partition,
                "next_now": change.before.as_ref().map(|before| before.next),
                "next_then": change.next,
                "meaning": change.effect(),
            })
        });
        let partitions: Vec<_> = partitions.collect();
        json!({ "consumer": self.consumer.name, "changed": changed, "partitions": partitions })
    }

    fn show(&self) -> Result<(), CliError> {
        let mut table = output::table(["topic", "partition", "current offset", "new offset", "effect"]);
        for change in &self.changes {
            let partition = &change.partition;
            table.add_row([
                partition.topic.to_string(),
                partition.partition.to_string(),
                change.before.as_ref().map_or_else(|| "none".to_owned(), |before| before.next.to_string()),
                change.next.to_string(),
                change.effect(),
            ]);
        }
        output::text(table.trim_fmt())
    }

    async fn apply<DB: Store>(&self, pool: &Pool<DB>) -> Result<(), CliError> {
        let name = &self.consumer.name;
        // A worker that saw only some of the first rows would take the other partitions for added ones. These rows are new,
        // so no handler's transaction holds them.
        let (first, others): (Vec<_>, Vec<_>) =
            self.changes.iter().partition(|change| change.before.is_none());
        for changes in
            std::iter::once(&first[..]).chain(others.chunks(1)).filter(|changes| !changes.is_empty())
        {
            let rows: Vec<_> =
                changes.iter().map(|change| (name.as_str(), change.partition.clone(), change.next)).collect();
            moves::reset_all(pool, &rows).await.map_err(|failure| {
                let failed: Vec<_> = changes.iter().map(|change| change.partition.partition).collect();
                CliError::failed(format!(
                    "failed at partitions {failed:?}, and may have updated others: {failure}; run the command again"
                ))
            })?;
        }
        Ok(())
    }
}

impl Change {
    fn is_same_log(&self, before: &Progress) -> bool {
        before.partition.cluster == self.partition.cluster
            && before.partition.topic_id == self.partition.topic_id
    }

    fn effect(&self) -> String {
        match &self.before {
            None => "first stored offset".to_owned(),
            Some(before) if !self.is_same_log(before) => {
                "replaces the offset of a deleted topic or another cluster".to_owned()
            }
            Some(before) if self.next > before.next => {
                format!("{} offsets are skipped", self.next - before.next)
            }
            Some(before) if self.next < before.next => {
                format!("{} offsets are read again", before.next - self.next)
            }
            Some(_) => "unchanged".to_owned(),
        }
    }
}

/// Looks up a consumer, checks that it reads `topic`, and creates a client for its group.
pub(crate) async fn consumer_and_admin<DB: Store>(
    pool: &Pool<DB>,
    name: &str,
    topic: &str,
    kafka: &Kafka,
) -> Result<(Consumer, Admin), CliError> {
    let consumer = consumers::get(pool, name).await?;
    if !consumer.topics.iter().any(|known| known == topic) {
        let topics = match consumer.topics.join(", ") {
            topics if topics.is_empty() => "none".to_owned(),
            topics => topics,
        };
        return Err(CliError::failed(format!(
            "consumer `{name}` does not read topic `{topic}` (registered topics: {topics}); a worker \
             registers its topics at startup"
        )));
    }
    let Some(group) = &consumer.group else {
        let text = format!("consumer `{name}` has no Kafka group; start its worker once to register it");
        return Err(CliError::failed(text));
    };
    let admin = Admin::new(kafka, group).map_err(CliError::failed)?;
    Ok((consumer, admin))
}
