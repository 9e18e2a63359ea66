//! Reports the partitions that workers have halted.

use super::{Evidence, Finding};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::heartbeats::HaltedPartition;

const CHECK: &str = "halted";

/// Returns a finding for each halted partition of `topics`, or of all topics if that is empty.
pub(super) fn evaluate(halted: Result<&[HaltedPartition], &Failure>, topics: &[String]) -> Vec<Finding> {
    let halted: Vec<_> = match halted {
        Ok(halted) => {
            halted.iter().filter(|halt| topics.is_empty() || topics.contains(&halt.topic)).collect()
        }
        Err(failure) => return vec![Finding::unchecked(CHECK, "halted partitions", failure)],
    };
    if halted.is_empty() {
        return vec![Finding::ok(CHECK, "halted partitions", "no worker reports any")];
    }
    let finding = |HaltedPartition { consumer, topic, partition, reason }: &HaltedPartition| {
        Finding::danger(
            CHECK,
            format!("consumer `{consumer}` has halted {topic}[{partition}]"),
            reason,
            "Follow the advice above; running workers then resume without a restart",
        )
        .with_evidence(Evidence::Halt { consumer: consumer.clone() })
    };
    halted.into_iter().map(finding).collect()
}
