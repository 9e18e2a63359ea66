//! Keeps a Kafka consumer's event keys unless Kafka has listed its partitions.
//!
//! A partition that no worker has read has no progress row, and its backlog may repeat an event of any age.

/// What a sweeper has learnt from Kafka about a consumer's partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KafkaAnswer {
    /// It has no Kafka client, so only progress rows show that the consumer reads Kafka.
    NotAsked {
        has_progress: bool,
    },
    /// A request failed, so any topic may have an unread partition.
    Incomplete,
    Complete,
}

/// What a sweeper does with a consumer's expired keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PruneDecision {
    /// It prunes as far as each known partition has caught up.
    Prune,
    /// It sweeps as if every partition were unread, so the retention cutoff does not advance.
    KeepCutoff,
    /// It does not sweep, because that would postpone the sweep of a worker that can ask Kafka.
    Skip,
}

impl PruneDecision {
    /// Returns whether a worker knows which topics to ask about, and so may try a sweep. A pattern that matches nothing
    /// may yet match a topic with a backlog.
    #[must_use]
    pub fn knows_topics(reads_kafka: bool, topics: usize) -> bool {
        !reads_kafka || topics > 0
    }

    #[must_use]
    pub fn after(answer: KafkaAnswer) -> Self {
        match answer {
            KafkaAnswer::Complete | KafkaAnswer::NotAsked { has_progress: false } => Self::Prune,
            KafkaAnswer::Incomplete => Self::KeepCutoff,
            KafkaAnswer::NotAsked { has_progress: true } => Self::Skip,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kafka_consumer_is_pruned_only_after_a_complete_answer() {
        assert!(!PruneDecision::knows_topics(true, 0));
        assert!(PruneDecision::knows_topics(true, 1));
        assert_eq!(PruneDecision::after(KafkaAnswer::NotAsked { has_progress: true }), PruneDecision::Skip);
        assert_eq!(PruneDecision::after(KafkaAnswer::Incomplete), PruneDecision::KeepCutoff);
        assert_eq!(PruneDecision::after(KafkaAnswer::Complete), PruneDecision::Prune);
    }

    #[test]
    fn other_consumers_are_pruned_without_kafka() {
        assert!(PruneDecision::knows_topics(false, 0));
        assert_eq!(PruneDecision::after(KafkaAnswer::NotAsked { has_progress: false }), PruneDecision::Prune);
    }
}
