use super::Kafka;

/// How producers map a record's key to a partition.
///
/// Records of one key stay in order only if all producers of the topic use the same partitioner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Partitioner {
    /// CRC32, the default of librdkafka and kcat (`consistent_random`).
    #[default]
    Crc32,
    /// Murmur2, the default of the Java client, Kafka Streams and Kafka Connect (`murmur2_random`).
    Java,
}

impl Partitioner {
    const fn property(self) -> &'static str {
        match self {
            Self::Crc32 => "consistent_random",
            Self::Java => "murmur2_random",
        }
    }
}

impl Kafka {
    /// Sets the partitioner of `Publisher`, the outbox relay and dead-letter copies.
    ///
    /// Prefer [`Partitioner::Java`] for a new topic. Changing the partitioner of an existing topic moves most keys to
    /// another partition, where their new records can overtake unread ones.
    #[must_use]
    pub fn partitioner(self, partitioner: Partitioner) -> Self {
        self.property("partitioner", partitioner.property())
    }

    pub(crate) fn partitioner_name(&self) -> &str {
        self.get("partitioner").unwrap_or(Partitioner::default().property())
    }

    pub(super) fn describe_partitioner(&self) -> String {
        let name = self.partitioner_name();
        let not = if name.starts_with("murmur2") { "" } else { "not " };
        format!("partitioner {name} ({not}Java-compatible)")
    }
}
