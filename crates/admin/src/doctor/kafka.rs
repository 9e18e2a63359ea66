use std::collections::{BTreeMap, BTreeSet};

use sqlx::Pool;

use crate::checks::kafka::{
    BrokerFacts, GroupFacts, KafkaFacts, PartitionFacts, PredecessorFacts, Size, SubscriptionFacts,
    TopicFacts, WindowFacts,
};
use handstamp_core::record::KAFKA;
use handstamp_flow::NextOffset;
use handstamp_flow::start::{Identity, Row};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::progress::{self, Progress};
use handstamp_inbox::consumers::{self, switches};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::outbox::{self, admin::OutboxFilter};
use handstamp_inbox::retention::{self, Window};
use handstamp_kafka::{Admin, ClusterFault, Kafka, MetadataClient, diagnose, dlq_topic, features};

/// How many unsent events are searched for the topics that the relay writes to.
const UNSENT_EVENTS: u32 = 1_000;

/// Collects facts about the brokers and the registered consumers' topics. A non-empty `only` selects the topics.
pub(super) async fn collect_facts<DB: Store>(
    pool: &Pool<DB>,
    kafka: &Kafka,
    only: &[String],
    has_tables: bool,
) -> Result<KafkaFacts, String> {
    let metadata = MetadataClient::new(kafka)?;
    let mut facts = KafkaFacts { features: features(), ..KafkaFacts::default() };
    let brokers = metadata.brokers()?;
    let consumers =
        if has_tables { consumers::list(pool).await.map_err(|error| error.to_string())? } else { Vec::new() };
    let wanted = |topic: &&String| only.is_empty() || only.contains(topic);
    // Check explicitly requested topics even if no consumer reads them.
    let topics: BTreeSet<&String> =
        consumers.iter().flat_map(|consumer| &consumer.topics).chain(only).filter(wanted).collect();
    facts.faults = faults(pool, kafka, &topics, &consumers, has_tables && only.is_empty()).await;
    if facts.faults.iter().any(ClusterFault::is_total) {
        return Ok(facts);
    }
    for id in brokers {
        facts.brokers.push(BrokerFacts { id, settings: metadata.broker_settings(id).await });
    }
    // Offset retention concerns only consumer groups.
    if only.is_empty() && !consumers.is_empty() && consumers.iter().all(|consumer| consumer.group.is_none()) {
        for settings in facts.brokers.iter_mut().flat_map(|broker| &mut broker.settings) {
            settings.remove("offsets.retention.minutes");
        }
    }
    for name in topics {
        match topic(&metadata, name).await {
            Ok(found) => facts.topics.push(found),
            Err(error) => facts.failed_lookups.push((format!("topic `{name}`"), error)),
        }
    }
    let mut groups: BTreeMap<&String, BTreeMap<&String, Vec<&Consumer>>> = BTreeMap::new();
    for consumer in &consumers {
        let window = window(pool, consumer).await?;
        for topic in consumer.topics.iter().filter(wanted) {
            let name = consumer.name.clone();
            facts.windows.push(WindowFacts { consumer: name, topic: topic.clone(), window });
            if let Some(group) = &consumer.group {
                groups.entry(group).or_default().entry(topic).or_default().push(consumer);
            }
        }
    }
    for (name, topics) in groups {
        match group(&metadata, name, &topics) {
            Ok(found) => facts.groups.push(found),
            Err(error) => facts.failed_lookups.push((format!("group `{name}`"), error)),
        }
        for (topic, consumer) in topics
            .iter()
            .flat_map(|(topic, consumers)| consumers.iter().map(move |consumer| (topic, consumer)))
        {
            match subscription(pool, kafka, name, topic, consumer).await {
                Ok(found) => facts.subscriptions.extend(found),
                Err(error) => {
                    facts
                        .failed_lookups
                        .push((format!("the offsets of group `{name}` on topic `{topic}`"), error));
                }
            }
        }
    }
    let switches =
        if has_tables { switches::list(pool).await.map_err(|error| error.to_string())? } else { Vec::new() };
    for consumer in consumers.iter().filter(|consumer| consumer.topics.iter().any(|topic| wanted(&topic))) {
        let switch = switches.iter().find(|switch| switch.consumer == consumer.id);
        if let Some(group) = switch.and_then(|switch| switch.former_group(&consumers)) {
            let is_reading = metadata.may_read(group, &consumer.topics).map_err(|error| error.to_string());
            facts.predecessors.push(PredecessorFacts {
                consumer: consumer.name.clone(),
                group: group.to_owned(),
                is_reading,
            });
        }
    }
    Ok(facts)
}

/// Diagnoses the cluster for these topics and their groups, and with `has_outbox` for the topics of unsent events.
async fn faults<DB: Store>(
    pool: &Pool<DB>,
    kafka: &Kafka,
    topics: &BTreeSet<&String>,
    consumers: &[Consumer],
    has_outbox: bool,
) -> Vec<ClusterFault> {
    // The database's checks report an outbox that cannot be read.
    let unsent = if has_outbox {
        outbox::admin::list(pool, &OutboxFilter::default(), UNSENT_EVENTS).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let written = unsent.iter().filter(|event| event.destination == KAFKA).map(|event| &event.topic);
    let readers =
        consumers.iter().filter(|consumer| consumer.topics.iter().any(|topic| topics.contains(topic)));
    let groups: BTreeSet<_> = readers.filter_map(|consumer| consumer.group.as_deref()).collect();
    let topics: Vec<_> = topics.iter().copied().chain(written).map(String::as_str).collect();
    let mut faults = diagnose(kafka, &topics, &Vec::from_iter(groups));
    // The topic's checks compare its replicas with that setting.
    faults.retain(|fault| !matches!(fault, ClusterFault::FewInSync { lagging, .. } if lagging.is_empty()));
    faults
}

async fn topic(metadata: &MetadataClient, name: &str) -> Result<TopicFacts, String> {
    let size = |topic: &str| {
        let size = metadata.size(topic)?;
        Ok::<_, String>(size.map(|(partitions, replication)| Size { partitions, replication }))
    };
    // The dead-letter topic is optional, so minimal ACLs do not cover it.
    let copies = match dlq_topic(name) {
        Ok(copies) => size(&copies).unwrap_or_default(),
        Err(_) => None,
    };
    Ok(TopicFacts {
        name: name.to_owned(),
        size: size(name)?,
        settings: metadata.topic_settings(name).await,
        copies,
    })
}

async fn window<DB: Store>(pool: &Pool<DB>, consumer: &Consumer) -> Result<Option<Window>, String> {
    let record = retention::record(pool, consumer.id).await.map_err(|error| error.to_string())?;
    Ok(record.and_then(|record| record.window).map(Window::recorded))
}

fn group(
    metadata: &MetadataClient,
    name: &str,
    topics: &BTreeMap<&String, Vec<&Consumer>>,
) -> Result<GroupFacts, String> {
    let consumers: BTreeSet<&String> = topics.values().flatten().map(|consumer| &consumer.name).collect();
    let (state, members) = metadata.group(name)?.unwrap_or_else(|| ("Empty".to_owned(), 0));
    Ok(GroupFacts {
        name: name.to_owned(),
        consumers: consumers.into_iter().cloned().collect(),
        state,
        members,
    })
}

/// Collects a group's offsets and its consumer's progress rows for a topic. Returns `None` if the topic does not exist.
async fn subscription<DB: Store>(
    pool: &Pool<DB>,
    kafka: &Kafka,
    group: &str,
    topic: &str,
    consumer: &Consumer,
) -> Result<Option<SubscriptionFacts>, String> {
    let admin = Admin::uncommitted(kafka, group)?;
    let Some(log) = admin.find_topic(topic)? else { return Ok(None) };
    // Read the offsets before the rows. A running worker writes its rows first, so Kafka cannot falsely appear ahead.
    let committed = admin.committed(topic, &log)?;
    let rows = progress::read(pool, consumer.id, topic).await.map_err(|error| error.to_string())?;
    let partitions = log.partitions.iter().map(|partition| PartitionFacts {
        number: partition.partition,
        row: find_row(&rows, partition.partition).map(row),
        restarts: find_row(&rows, partition.partition).map_or_default(|row| row.restarts),
        committed: committed.get(&partition.partition).copied().map(NextOffset),
        low: partition.low,
        high: partition.high,
    });
    Ok(Some(SubscriptionFacts {
        group: group.to_owned(),
        topic: topic.to_owned(),
        consumer: consumer.name.clone(),
        partitions: partitions.collect(),
        identity: Identity { cluster: log.cluster, topic_id: log.id },
    }))
}

fn find_row(rows: &[Progress], partition: i32) -> Option<&Progress> {
    rows.iter().find(|row| row.partition.partition == partition)
}

fn row(row: &Progress) -> Row {
    let identity = Identity { cluster: row.partition.cluster.to_string(), topic_id: row.partition.topic_id };
    Row { next: NextOffset(row.next), floor: NextOffset(row.floor), identity }
}
