use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::block_in_place;

use super::super::Task;
use super::super::plain::Offsets;
use super::message_source::{Credit, MessageSource};
use super::session::WriteMode;

/// Messages that are applied one transaction after the other.
pub struct Lane {
    pub message_source: MessageSource,
    pub most: usize,
    pub write_mode: WriteMode,
    pub offsets: Offsets,
    pub task: Arc<Task>,
}

impl Lane {
    /// Runs until the input ends, which Kafka's never does.
    pub async fn run(mut self) -> Result<()> {
        loop {
            let credits = self.message_source.take(self.most).await?;
            self.task.reporter.begin();
            if credits.is_empty() {
                return Ok(());
            }
            self.write_mode.apply(&self.task, &credits).await?;
            self.move_offsets(&credits)?;
            for credit in credits {
                self.task.reporter.finish(credit.partition, credit.offset);
            }
        }
    }

    fn move_offsets(&self, credits: &[Credit]) -> Result<()> {
        let Some(consumer) = self.message_source.consumer() else { return Ok(()) };
        let last: BTreeMap<_, _> = credits.iter().map(|credit| (credit.partition, credit.offset)).collect();
        let mut next = TopicPartitionList::new();
        for (partition, offset) in last {
            next.add_partition_offset(&self.task.source.topic, partition, Offset::Offset(offset + 1))?;
        }
        if self.offsets == Offsets::Committed {
            block_in_place(|| consumer.commit(&next, CommitMode::Sync))?;
        } else {
            consumer.store_offsets(&next)?;
        }
        Ok(())
    }
}
