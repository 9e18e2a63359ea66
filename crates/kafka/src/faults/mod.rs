//! Asks the cluster why a request has failed. A timeout says nothing about its cause.
//!
//! Each question has a client of its own. After its first answer, librdkafka uses only the advertised addresses.

mod fault;
mod reporter;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use rdkafka::admin::ResourceSpecifier;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::metadata::{Metadata, MetadataBroker, MetadataPartition, MetadataTopic};

pub use self::fault::ClusterFault;
use self::fault::OFFSETS_TOPIC;
pub use self::reporter::FaultReporter;
use super::client::{Client, REQUEST_TIMEOUT};
use super::metadata::{answer, lookup_client, partitions};
use super::settings::settings;
use super::{Kafka, ffi};

/// How many brokers or groups are asked at once. Each takes a client with several threads.
const CONCURRENT_QUESTIONS: usize = 16;

/// Returns the faults that concern the users of these topics and groups. It blocks for a few request timeouts at most, in a
/// cluster of ordinary size.
pub fn diagnose(kafka: &Kafka, topics: &[&str], groups: &[&str]) -> Vec<ClusterFault> {
    let no_answer = |cause| vec![ClusterFault::NoAnswer { addresses: kafka.brokers().to_owned(), cause }];
    let client = match lookup_client(&kafka.clone().property("statistics.interval.ms", "500"), None) {
        Ok(client) => client,
        Err(error) => return no_answer(error),
    };
    let answered = answer(kafka, &client, None, REQUEST_TIMEOUT);
    let cluster = client.client().fetch_cluster_id(Duration::ZERO);
    let metadata = match answered {
        Ok(metadata) => metadata,
        // librdkafka's own first request may have been answered, and have moved the client to the advertised addresses.
        Err(cause) => {
            let advertised = client.context().advertised();
            return if advertised.is_empty() {
                no_answer(cause)
            } else {
                address_faults(kafka, cluster.as_deref(), advertised)
            };
        }
    };
    drop(client);
    let brokers = metadata.brokers().iter().map(|broker| (broker.id(), address(broker)));
    let mut faults = address_faults(kafka, cluster.as_deref(), brokers.collect());
    if faults.iter().any(ClusterFault::is_total) {
        return faults;
    }
    let is_used = |name| topics.contains(&name) || (name == OFFSETS_TOPIC && !groups.is_empty());
    let used: Vec<_> = metadata.topics().iter().filter(|topic| is_used(topic.name())).collect();
    let coordinators = coordinator_faults(kafka, &metadata, groups);
    // Each group uses one partition of the offsets topic.
    let matters = |topic: &&&MetadataTopic| topic.name() != OFFSETS_TOPIC || !coordinators.is_empty();
    faults.extend(used.iter().filter(matters).filter_map(|topic| leaderless(topic)));
    let resources: Vec<_> = used.iter().map(|topic| ResourceSpecifier::Topic(topic.name())).collect();
    let required = numbers(kafka, &resources, "min.insync.replicas");
    faults.extend(used.iter().zip(required).filter_map(|(topic, required)| few_in_sync(topic, required)));
    faults.extend(coordinators);
    faults
}

/// Returns the text of an error, followed by the faults that the cluster has now.
pub(super) fn explained(kafka: &Kafka, topics: &[&str], groups: &[&str], error: impl Display) -> String {
    with_faults(error, &diagnose(kafka, topics, groups))
}

fn with_faults(error: impl Display, faults: &[ClusterFault]) -> String {
    faults.iter().fold(error.to_string(), |text, fault| format!("{text}; {fault}"))
}

fn ask_each<T: Sync>(items: &[T], ask: impl Fn(&T) -> Option<ClusterFault> + Sync) -> Vec<ClusterFault> {
    let ask_all = |items: &[T]| {
        thread::scope(|scope| {
            let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| ask(item))).collect();
            threads.into_iter().filter_map(|thread| thread.join().ok()?).collect::<Vec<_>>()
        })
    };
    items.chunks(CONCURRENT_QUESTIONS).flat_map(ask_all).collect()
}

fn address(broker: &MetadataBroker) -> String {
    let (host, port) = (broker.host(), broker.port());
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn address_faults(kafka: &Kafka, cluster: Option<&str>, brokers: Vec<(i32, String)>) -> Vec<ClusterFault> {
    let mut addresses = BTreeMap::<_, Vec<_>>::new();
    for (id, address) in brokers {
        addresses.entry(address).or_default().push(id);
    }
    let addresses = Vec::from_iter(addresses);
    let mut faults = ask_each(&addresses, |(address, brokers)| {
        let (brokers, address) = (sorted(brokers.iter().copied()), address.clone());
        let Err(cause) = reach(kafka, &address, cluster) else {
            return (brokers.len() > 1).then_some(ClusterFault::SharedAddress { brokers, address });
        };
        let is_configured =
            kafka.brokers().split(',').any(|configured| configured.trim().ends_with(&address));
        Some(ClusterFault::Unreachable { broker: brokers[0], address, is_configured, is_total: false, cause })
    });
    let unreachable = faults.iter().filter(|fault| matches!(fault, ClusterFault::Unreachable { .. })).count();
    for fault in &mut faults {
        if let ClusterFault::Unreachable { is_total, .. } = fault {
            *is_total = unreachable == addresses.len();
        }
    }
    faults
}

/// Checks that the cluster answers at an address. The request names no topic, so it needs no ACL.
fn reach(kafka: &Kafka, address: &str, cluster: Option<&str>) -> Result<(), String> {
    let client = lookup_client(&kafka.clone().property("bootstrap.servers", address), None)?;
    match client.client().fetch_cluster_id(REQUEST_TIMEOUT) {
        Some(found) if cluster.is_some_and(|id| id != found) => {
            Err(format!("another cluster, {found}, does"))
        }
        Some(_) => Ok(()),
        // This finds the cause, or shows that the brokers have no id.
        None => answer(kafka, &client, None, Duration::from_secs(1)).map(drop),
    }
}

fn leaderless(topic: &MetadataTopic) -> Option<ClusterFault> {
    let without = || topic.partitions().iter().filter(|partition| partition.leader() < 0);
    let ids = sorted(without().map(MetadataPartition::id));
    let replicas = sorted(without().flat_map(MetadataPartition::replicas).copied());
    (!ids.is_empty()).then(|| ClusterFault::NoLeader {
        topic: topic.name().to_owned(),
        partitions: ids,
        replicas,
    })
}

fn few_in_sync(topic: &MetadataTopic, required: Option<usize>) -> Option<ClusterFault> {
    let is_short = |partition: &&MetadataPartition| {
        partition.leader() >= 0 && partition.isr().len() < required.unwrap_or(partition.replicas().len())
    };
    let short = || topic.partitions().iter().filter(is_short);
    let lagging =
        short().flat_map(|partition| partition.replicas().iter().filter(|id| !partition.isr().contains(id)));
    short().next().map(|_| ClusterFault::FewInSync {
        topic: topic.name().to_owned(),
        partitions: sorted(short().map(MetadataPartition::id)),
        lagging: sorted(lagging.copied()),
        required,
    })
}

fn coordinator_faults(kafka: &Kafka, metadata: &Metadata, groups: &[&str]) -> Vec<ClusterFault> {
    use RDKafkaErrorCode::{CoordinatorNotAvailable, OperationTimedOut};
    let has_offsets_topic = metadata.topics().iter().any(|topic| topic.name() == OFFSETS_TOPIC);
    let faults = ask_each(groups, |group| {
        let described = ffi::describe_group(&*lookup_client(kafka, None).ok()?, group, REQUEST_TIMEOUT);
        matches!(described, Err(CoordinatorNotAvailable | OperationTimedOut))
            .then(|| ClusterFault::NoCoordinator { group: (*group).to_owned(), has_offsets_topic })
    });
    // A listing also lacks the topics that this client may not describe.
    let is_missing = || {
        lookup_client(kafka, None).and_then(|client| partitions(kafka, &client, OFFSETS_TOPIC)) == Ok(None)
    };
    if !faults.is_empty()
        && !has_offsets_topic
        && let brokers @ [first, ..] = metadata.brokers()
        && let [Some(factor)] =
            numbers(kafka, &[ResourceSpecifier::Broker(first.id())], "offsets.topic.replication.factor")[..]
        && factor > brokers.len()
        && is_missing()
    {
        return vec![ClusterFault::OffsetsReplication { factor, brokers: brokers.len() }];
    }
    faults
}

/// Returns a numeric setting of each resource, unless the client may not read it.
fn numbers(kafka: &Kafka, resources: &[ResourceSpecifier<'_>], name: &str) -> Vec<Option<usize>> {
    let read = || {
        let (admin, runtime) =
            (Client::admin(kafka).ok()?, tokio::runtime::Builder::new_current_thread().build().ok()?);
        let all = runtime.block_on(join_all(resources.iter().map(|resource| settings(&admin, *resource))));
        Some(all.into_iter().map(|settings| settings.ok()?.get(name)?.parse().ok()).collect())
    };
    // The CLI blocks inside its runtime, whose thread cannot run another.
    thread::scope(|scope| scope.spawn(read).join().ok()?).unwrap_or_else(|| vec![None; resources.len()])
}

fn sorted(numbers: impl Iterator<Item = i32>) -> Vec<i32> {
    numbers.collect::<BTreeSet<_>>().into_iter().collect()
}
