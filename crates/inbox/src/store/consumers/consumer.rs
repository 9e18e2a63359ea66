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
    /// The path that `handler` replaced, or empty. Processes of both versions register during a deploy.
    pub former_handler: String,
    /// Its Kafka group.
    pub group: Option<String>,
    /// The topics it reads; empty for other sources.
    pub topics: Vec<String>,
}
