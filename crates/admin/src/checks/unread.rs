//! Reports the partitions that no worker of this database reads.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use crate::status::ConsumerStatus;
use handstamp_ops::health::unread_advice;

/// Returns a finding for each consumer and topic that a running worker reports. A non-empty `only` selects the topics.
pub(super) fn evaluate(consumers: &[ConsumerStatus], only: &[String]) -> Vec<Finding> {
    let mut unread: BTreeMap<(&String, &String, &String), BTreeSet<i32>> = BTreeMap::new();
    for ConsumerStatus { consumer, heartbeats, .. } in consumers {
        let Some(group) = &consumer.group else { continue };
        let live = heartbeats.iter().filter(|heartbeat| heartbeat.is_live());
        for (topic, partitions) in live.flat_map(|heartbeat| &heartbeat.status.unread) {
            if only.is_empty() || only.contains(topic) {
                unread.entry((group, &consumer.name, topic)).or_default().extend(partitions);
            }
        }
    }
    let findings = unread.into_iter().map(|((group, name, topic), partitions)| {
        Finding::danger(
            "unread_partitions",
            format!(
                "no worker of this database reads {topic}{:?} for consumer `{name}` in group `{group}`",
                Vec::from_iter(partitions)
            ),
            "their records are not applied here, and are lost if the topic's retention deletes them first",
            unread_advice(group),
        )
    });
    findings.collect()
}
