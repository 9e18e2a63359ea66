use std::collections::BTreeSet;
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
    /// The group's other consumers, if none of its consumers has an offset here. The first offset releases them all.
    waiting: Vec<String>,
}

/// The planned changes to a consumer's progress on one topic.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    consumer: &'a Consumer,
    changes: Vec<Change>,
    /// Whether the waiting consumers get the same offsets, instead of starting at their `start_at`.
    includes_waiting: bool,
    /// The group's other consumers that have offsets on this topic. They take a partition without one for an added one.
    known: BTreeSet<String>,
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
        let mut others = consumers::list(pool).await?;
        others.retain(|other| {
            other.id != consumer.id
                && other.group == consumer.group
                && other.topics.iter().any(|known| known == topic)
        });
        let mut started: BTreeSet<_> = rows.iter().map(|row| row.partition.partition).collect();
        let mut known = BTreeSet::new();
        for other in &others {
            for row in progress::read(pool, other.id, topic).await? {
                started.insert(row.partition.partition);
                known.insert(other.name.clone());
            }
        }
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
            waiting: others
                .iter()
                .filter(|_| !started.contains(&partition))
                .map(|other| other.name.clone())
                .collect(),
        });
        Ok(Self { consumer, changes: changes.collect(), includes_waiting: false, known })
    }

    /// Leaves out the other consumers that are in a switch, because they start at their predecessor's offsets.
    pub(super) async fn without_switching<DB: Store>(mut self, pool: &Pool<DB>) -> Result<Self, CliError> {
        let switches = switches::list(pool).await?;
        let mut switching = consumers::list(pool).await?;
        switching.retain(|other| switches.iter().any(|switch| switch.is_open && switch.consumer == other.id));
        for change in &mut self.changes {
            change.waiting.retain(|name| switching.iter().all(|other| other.name != *name));
        }
        Ok(self)
    }

    /// Gives the offsets to the group's other consumers too, where none of them has one.
    pub(super) fn including_waiting(self) -> Self {
        Self { includes_waiting: true, ..self }
    }

    fn waiting(&self) -> BTreeSet<&str> {
        self.changes.iter().flat_map(|change| &change.waiting).map(String::as_str).collect()
    }

    /// Returns whether the plan would overwrite a row that has a different offset, topic id or cluster id.
    pub(super) fn overwrites(&self) -> bool {
        self.changes.iter().any(|change| {
            change
                .before
                .as_ref()
                .is_some_and(|before| before.next != change.next || !change.is_same_log(before))
        })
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
        json!({ "consumer": self.consumer.name, "changed": changed, "partitions": partitions, "other_consumers": self.waiting() })
    }

    fn show(&self) -> Result<(), CliError> {
        // After a restore, or another database's worker, Kafka's offsets would skip records.
        const REMEDY: &str = "If it replaces a consumer whose effects are in this database, up to the group's offsets in \
                              Kafka, stop the workers before this reset, and start them after";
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
        output::text(table.trim_fmt())?;
        let Some(Change { partition: TrackedPartition { topic, .. }, .. }) = self.changes.first() else {
            return Ok(());
        };
        for other in self.waiting() {
            let effect = if self.includes_waiting {
                format!(
                    "gets the same offsets. If its handler is new and must read the whole topic, run \
                     `handstamp progress reset {other} --topic {topic} --to-start`; it applies newer records first \
                     unless the workers were stopped for both commands"
                )
            } else if self.known.contains(other) {
                // `adopt` would also move its other partitions.
                format!(
                    "reads them from their start, whatever its `start_at`. {REMEDY} \
                     you have reset `{other}` to the group's offset on each, with --partition and --to"
                )
            } else {
                format!(
                    "starts at its `start_at`, where `latest` means these offsets. {REMEDY} \
                     `handstamp progress adopt {other} --topic {topic}`, which gives it Kafka's"
                )
            };
            let missing =
                self.changes.iter().filter(|change| change.waiting.iter().any(|name| name == other));
            let missing: Vec<_> = missing.map(|change| change.partition.partition).collect();
            output::text(format_args!(
                "`{other}` shares the group and has no offsets for partitions {missing:?}, so it {effect}"
            ))?;
        }
        Ok(())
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
            let mut rows = Vec::new();
            for Change { partition, next, waiting, .. } in changes {
                let names = std::iter::once(name).chain(waiting.iter().filter(|_| self.includes_waiting));
                rows.extend(names.map(|name| (name.as_str(), partition.clone(), *next)));
            }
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
pub(super) async fn consumer_and_admin<DB: Store>(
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
