//! A worker moves a share group that has no members, so no row halts.

use anyhow::Result;
use handstamp::ShareGroup;
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use krafka::admin::{
    AlterShareGroupOffsetsOptions, DeleteConsumerGroupsOptions, DeleteRecordsOptions, ListOffsetsOptions,
    OffsetSpec, TopicPartition,
};

use super::table::{Broker, History, Reader, rows};
use crate::calls::eventually;

rows! {
    ShareTopic:
    deleted,
    recreated_at_the_start,
    recreated_at_the_end,
    renamed,
    renamed_to_one_at_the_start,
    renamed_to_one_at_the_end,
    renamed_and_rolled_back,
    trimmed_and_renamed_to_one_at_the_end,
}

fn group(topic: &ShareTopic, reader: Reader) -> String {
    format!("{}-{}", topic.name, reader.name)
}

fn partition(topic: &ShareTopic) -> TopicPartition {
    TopicPartition::new(&topic.name, 0)
}

async fn set_start(topic: &ShareTopic, reader: Reader, offset: i64) -> Result<()> {
    eventually(async || {
        let (starts, options) = (vec![(partition(topic), offset)], AlterShareGroupOffsetsOptions::default());
        let altered =
            topic.cluster.admin().alter_share_group_offsets(group(topic, reader), starts, options).await;
        Ok(altered.is_ok_and(|results| results.values().all(Result::is_ok)))
    })
    .await
}

impl Broker for ShareTopic {
    /// The bookmark lags by a session timeout, and pruning waits for it, so a test cannot prune at once.
    const HISTORIES: &[History] = &[History::Own, History::TakenOver];
    const DELETES_ACTIVE_READERS: bool = false;

    async fn stream() -> Result<Self> {
        Self::create(1, 10).await
    }

    fn read(&self, reader: Reader) -> Result<ShareGroup> {
        Ok(self.source()?.group(group(self, reader)))
    }

    async fn create_reader(&self, reader: Reader, skipped: u32) -> Result<()> {
        set_start(self, reader, skipped.into()).await
    }

    async fn delete_reader(&self, reader: Reader) -> Result<()> {
        eventually(async || {
            let (groups, options) = (vec![group(self, reader)], DeleteConsumerGroupsOptions::default());
            Ok(self
                .cluster
                .admin()
                .delete_consumer_groups(groups, options)
                .await?
                .values()
                .all(Result::is_ok))
        })
        .await
    }

    async fn consume(&self, reader: Reader) -> Result<()> {
        let ends = vec![(partition(self), OffsetSpec::Latest)];
        for end in self.cluster.admin().list_offsets(ends, ListOffsetsOptions::default()).await?.into_values()
        {
            set_start(self, reader, end?.offset).await?;
        }
        Ok(())
    }

    async fn trim(&self, number: u32) -> Result<()> {
        let starts = vec![(partition(self), i64::from(number))];
        for result in
            self.cluster.admin().delete_records(starts, DeleteRecordsOptions::default()).await?.into_values()
        {
            result?;
        }
        Ok(())
    }
}
