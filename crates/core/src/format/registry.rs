//! The interface to a schema registry, which `handstamp-avro` implements.

use async_trait::async_trait;

/// Returns a handler's registry.
pub type RegistryLookup = fn() -> Result<&'static dyn Registry, RegistryError>;

/// A value in a schema registry's frame.
#[derive(Clone, Copy, Debug)]
pub struct Datum<'a> {
    /// The id of the writer's schema.
    pub schema_id: u32,
    /// The bytes after the frame.
    pub bytes: &'a [u8],
    /// Whether the JSON names the outermost record.
    pub tagged: bool,
    /// Whether the value is a message key.
    pub is_key: bool,
}

/// Decodes values with their writers' schemas.
#[async_trait]
pub trait Registry: Sync {
    /// Converts a datum to JSON. The inner error is the message's fault: an unknown schema id or an invalid datum.
    async fn to_json(&self, datum: Datum<'_>) -> Result<Result<Vec<u8>, String>, RegistryError>;

    /// As [`Self::to_json`], but returns `None` instead of fetching the schema.
    fn to_json_cached(&self, datum: Datum<'_>) -> Option<Result<Vec<u8>, String>>;

    /// Returns the type of a datum that has been converted, if it is a record.
    fn record_type(&self, datum: Datum<'_>) -> Option<RecordType>;

    /// Returns the full name of a Protobuf message, or `None` if the registry has no such schema or message.
    async fn message_name(&self, schema_id: u32, index: &[u64]) -> Result<Option<String>, RegistryError>;
}

/// The type of a payload's outermost Avro record or Protobuf message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordType {
    /// A record's full name, or a message's index. The database stores it.
    pub name: String,
    /// The full names that the writer's schema declares as the record's earlier ones.
    pub aliases: Vec<String>,
    /// Whether the schema has other records in its place, so that the JSON names this one.
    pub is_one_of_several: bool,
}

/// The error returned when a schema registry cannot be used. It never causes a dead letter.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// A request failed, and may succeed later.
    #[error("the schema registry is unavailable: {0}")]
    Unavailable(String),
    /// A setting is missing or invalid.
    #[error("invalid schema registry configuration: {0}")]
    Configuration(String),
}
