/// A consumer's id in the inbox tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerId(pub i16);

/// A registered consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// The consumer's id.
    pub id: ConsumerId,
    /// Its name: the scope of deduplication.
    pub name: String,
    /// The definition of how keys are read from its messages.
    pub key_definition: String,
    /// The path of its handler.
    pub handler: String,
    /// The other path that it has run under most recently, or empty. A deploy runs two versions at once.
    pub former_handler: String,
    /// Its Kafka group.
    pub group: Option<String>,
    /// The topics it reads; empty for other sources.
    pub topics: Vec<String>,
}

impl Consumer {
    /// Returns whether this is one of the handlers that it has run under since it was last released.
    pub(super) fn has_had(&self, handler: &str) -> bool {
        !self.handler.is_empty() && (self.handler == handler || self.former_handler == handler)
    }
}
