//! Kafka topics, each with a share group of the same name. Uses only krafka, so its trial needs no source.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use handstamp::Message;
use krafka::admin::{
    ConfigOp, ConfigResource, CreateTopicsOptions, DeleteConsumerGroupsOptions, DeleteRecordsOptions,
    DeleteTopicsOptions, DescribeConfigsOptions, DescribeShareGroupOffsetsOptions, DescribeTopicsOptions,
    IncrementalAlterConfigsOptions, ListOffsetsOptions, NewTopic, OffsetSpec, TopicPartition,
};
use krafka::auth::AuthConfig;
use krafka::{Kafka, Record};
use tokio::time::sleep;

use crate::{unique_name, variable};

pub const LOCK: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: usize = 100;

pub struct ShareTopic {
    pub name: String,
    pub cluster: Kafka,
    pub brokers: String,
    security: AuthConfig,
    partitions: i32,
}

pub async fn connect() -> Result<Kafka> {
    Ok(Kafka::builder(variable("KAFKA_BROKERS")?).connect().await?)
}

impl ShareTopic {
    /// Creates an empty topic, whose group has short locks and sessions.
    pub async fn create(partitions: i32, delivery_limit: u32) -> Result<Self> {
        Self::create_at(&variable("KAFKA_BROKERS")?, AuthConfig::plaintext(), partitions, delivery_limit)
            .await
    }

    /// The same on another cluster, with a replica on each of these brokers.
    pub async fn create_at(
        brokers: &str,
        security: AuthConfig,
        partitions: i32,
        delivery_limit: u32,
    ) -> Result<Self> {
        let cluster = Kafka::builder(brokers).security(security.clone()).connect().await?;
        let topic = Self { name: unique_name(), cluster, brokers: brokers.to_owned(), security, partitions };
        topic.declare().await?;
        topic.configure("share.auto.offset.reset", "earliest").await?;
        topic.configure("share.delivery.count.limit", &delivery_limit.to_string()).await?;
        topic.configure("share.record.lock.duration.ms", &LOCK.as_millis().to_string()).await?;
        topic.configure("share.heartbeat.interval.ms", "250").await?;
        topic.configure("share.session.timeout.ms", "4000").await?;
        Ok(topic)
    }

    pub async fn declare(&self) -> Result<()> {
        let replicas = self.brokers.split(',').count().try_into()?;
        let topic =
            NewTopic::new(&self.name, self.partitions, replicas)?.with_config("max.message.bytes", "4194304");
        let created = self.cluster.admin().create_topics(vec![topic], CreateTopicsOptions::default()).await?;
        created.into_values().collect::<Result<(), _>>()?;
        // The broker learns of the topic after the controller has answered.
        for _ in 0..MAX_ATTEMPTS {
            if self.ends().await.is_ok() {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
        bail!("{} has no leaders", self.name)
    }

    /// Changes a setting of the group, and waits until the broker reports it.
    pub async fn configure(&self, name: &str, value: &str) -> Result<()> {
        let changes = vec![(ConfigResource::group(&self.name), vec![ConfigOp::set(name, value)])];
        let (admin, options) = (self.cluster.admin(), IncrementalAlterConfigsOptions::default());
        admin.incremental_alter_configs(changes, options).await?.into_values().collect::<Result<(), _>>()?;
        for _ in 0..MAX_ATTEMPTS {
            if self.setting(&self.name, name).await? == value {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
        bail!("{name} did not change")
    }

    pub async fn setting(&self, group: &str, name: &str) -> Result<String> {
        let (admin, options) = (self.cluster.admin(), DescribeConfigsOptions::default());
        let described = admin.describe_configs(vec![ConfigResource::group(group)], options).await?;
        let entries = described.into_values().next().context("no settings")??;
        entries
            .into_iter()
            .find(|entry| entry.name == name)
            .and_then(|entry| entry.value)
            .context("no such setting")
    }

    pub async fn send(&self, messages: &[Message]) -> Result<()> {
        // A new client, because the topic may have been recreated.
        let cluster = Kafka::builder(&self.brokers).security(self.security.clone()).connect().await?;
        let producer = cluster.producer().metrics_push(false).build().await?;
        let mut deliveries = Vec::new();
        for message in messages {
            let mut record = Record::new(&self.name, message.payload().unwrap_or_default().to_vec());
            record.key = message.key().map(|key| key.to_vec().into());
            for (name, value) in &message.headers() {
                record
                    .headers
                    .push((String::from_utf8_lossy(name).into(), value.map(|value| value.to_vec().into())));
            }
            deliveries.push(producer.enqueue(record).await?);
        }
        for delivery in deliveries {
            let _position = delivery.await?;
        }
        Ok(producer.close().await?)
    }

    /// Counts the records that the group has neither acknowledged nor archived.
    pub async fn lag(&self) -> Result<u64> {
        let ends = self.ends().await?;
        let keys = ends.iter().map(|(key, _)| key.clone()).collect();
        let (admin, options) =
            (self.cluster.admin(), DescribeShareGroupOffsetsOptions::default().partitions(keys));
        let mut positions = admin.describe_share_group_offsets(self.name.clone(), options).await?;
        let mut total = 0;
        for (key, end) in ends {
            let position = positions.remove(&key).transpose()?;
            total += position.and_then(|position| position.lag).unwrap_or(end).unsigned_abs();
        }
        Ok(total)
    }

    /// Waits until every broker has an in-sync replica of every partition in the cluster.
    pub async fn until_in_sync(&self) -> Result<()> {
        let names = [&*self.name, "__consumer_offsets", "__share_group_state"];
        for _ in 0..6 * MAX_ATTEMPTS {
            let topics =
                self.cluster.admin().describe_topics(names, DescribeTopicsOptions::default()).await?;
            let topics = topics.into_values().collect::<Result<Vec<_>, _>>()?;
            if topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .all(|one| one.isr.len() == one.replicas.len())
            {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
        bail!("the replicas did not catch up")
    }

    pub async fn remove(&self) -> Result<()> {
        let deleted = self
            .cluster
            .admin()
            .delete_topics(vec![self.name.clone()], DeleteTopicsOptions::default())
            .await?;
        Ok(deleted.into_values().collect::<Result<(), _>>()?)
    }

    pub async fn purge(&self) -> Result<()> {
        let ends = self.ends().await?;
        let deleted = self.cluster.admin().delete_records(ends, DeleteRecordsOptions::default()).await?;
        for result in deleted.into_values() {
            result?;
        }
        Ok(())
    }

    /// Lowers the retention until the broker has deleted every record.
    pub async fn expire(&self) -> Result<()> {
        let admin = self.cluster.admin();
        for (retention, heartbeat) in [("1", "251"), ("604800000", "250")] {
            let changes =
                vec![(ConfigResource::topic(&self.name), vec![ConfigOp::set("retention.ms", retention)])];
            let options = IncrementalAlterConfigsOptions::default();
            admin
                .incremental_alter_configs(changes, options)
                .await?
                .into_values()
                .collect::<Result<(), _>>()?;
            // A broker applies changes in order, so it has the topic's once it reports this one.
            self.configure("share.heartbeat.interval.ms", heartbeat).await?;
            for end in self.ends().await? {
                while !self.offsets(OffsetSpec::Earliest).await?.contains(&end) {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    /// Deletes the share group once its last member has left.
    pub async fn delete_group(&self) -> Result<()> {
        let (admin, mut outcome) = (self.cluster.admin(), Ok(()));
        for _ in 0..MAX_ATTEMPTS {
            let options = DeleteConsumerGroupsOptions::default();
            let deleted = admin.delete_consumer_groups(vec![self.name.clone()], options).await?;
            outcome = deleted.into_values().collect::<Result<(), _>>();
            if outcome.is_ok() {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(outcome?)
    }

    async fn ends(&self) -> Result<Vec<(TopicPartition, i64)>> {
        self.offsets(OffsetSpec::Latest).await
    }

    async fn offsets(&self, spec: OffsetSpec) -> Result<Vec<(TopicPartition, i64)>> {
        let specs: Vec<_> = (0..self.partitions)
            .map(|partition| (TopicPartition::new(&self.name, partition), spec))
            .collect();
        let listed = self.cluster.admin().list_offsets(specs, ListOffsetsOptions::default()).await?;
        listed.into_iter().map(|(key, end)| Ok((key, end?.offset))).collect()
    }
}
