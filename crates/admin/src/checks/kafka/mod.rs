//! Checks Kafka's brokers, topics, groups and offsets.

mod broker;
mod facts;
mod group;
mod offsets;
mod predecessor;
mod settings;
mod topic;
mod window;

pub(crate) use self::facts::{
    BrokerFacts, GroupFacts, KafkaFacts, PartitionFacts, PredecessorFacts, Settings, Size, SubscriptionFacts,
    TopicFacts, WindowFacts,
};
use super::Finding;
use handstamp_kafka::ClusterFault;

/// Runs all Kafka checks.
pub(crate) fn evaluate(facts: &KafkaFacts) -> Vec<Finding> {
    let brokers = facts.brokers.iter().flat_map(broker::evaluate);
    let topics = facts.topics.iter().flat_map(|topic| topic::evaluate(topic, &facts.features));
    let windows = facts.windows.iter().filter_map(|window| window::evaluate(window, &facts.topics));
    let groups = facts.groups.iter().map(group::evaluate);
    let subscriptions = facts.subscriptions.iter().flat_map(offsets::evaluate);
    let failed_lookups = facts.failed_lookups.iter().map(|(what, error)| lookup_failed(what, error));
    let codecs = std::iter::once(broker::codecs(&facts.features));
    let faults = facts.faults.iter().map(cluster_fault);
    faults
        .chain(failed_lookups)
        .chain(brokers)
        .chain(codecs)
        .chain(topics)
        .chain(windows)
        .chain(groups)
        .chain(subscriptions)
        .chain(facts.predecessors.iter().map(predecessor::evaluate))
        .collect()
}

fn cluster_fault(fault: &ClusterFault) -> Finding {
    const CHECK: &str = "kafka_cluster";
    let (subject, mut remedy) = (fault.observation(), fault.remedy());
    remedy[..1].make_ascii_uppercase();
    if fault.is_total() {
        Finding::danger(
            CHECK,
            subject,
            "workers cannot consume, and the other Kafka checks were skipped",
            remedy,
        )
    } else if fault.is_certain() {
        Finding::danger(CHECK, subject, "requests that depend on it time out", remedy)
    } else {
        Finding::warning(CHECK, subject, "any request that depends on it can time out", remedy)
    }
}

/// Creates the finding for a failed Kafka lookup.
pub(crate) fn lookup_failed(what: &str, error: &str) -> Finding {
    Finding::danger(
        "kafka",
        format!("cannot check {what}: {error}"),
        "its checks were skipped",
        "Fix what the error names, and run `doctor` again",
    )
}
