//! Downloads a schema and the schemas that it references.

use std::collections::HashSet;
use std::error::Error as _;

use handstamp_core::error::report;
use handstamp_core::escape::Escaped;
use schema_registry_converter::async_impl::schema_registry::{
    SrSettings, get_referenced_schema, get_schema_by_id,
};
use schema_registry_converter::error::SRCError;
use schema_registry_converter::schema_registry_common::{RawError, SchemaType};

use crate::proto_file;
use crate::schema::WriterSchema;

const MAX_REFERENCES: usize = 1_000;

#[derive(Clone)]
pub(crate) enum FetchError {
    /// The schema does not exist or cannot be used, so its messages are parked.
    Unusable(String),
    Unavailable(String),
}

pub(crate) async fn fetch(client: &SrSettings, id: u32) -> Result<WriterSchema, FetchError> {
    // Ids are signed. The response for a larger number need not have a registry error code, and would look like an outage.
    if i32::try_from(id).is_err() {
        return Err(FetchError::Unusable("the id is out of range".into()));
    }
    let root = get_schema_by_id(id, client).await?;
    match &root.schema_type {
        SchemaType::Avro => {}
        SchemaType::Json => return Ok(WriterSchema::Json),
        SchemaType::Protobuf => {
            let names = proto_file::message_names(&root.schema).inspect_err(|error| {
                tracing::warn!(
                    schema_id = id,
                    "comparing this Protobuf schema's types by index: {}",
                    Escaped(error)
                );
            });
            return Ok(WriterSchema::Protobuf(names.unwrap_or_default()));
        }
        other => {
            return Err(FetchError::Unusable(format!("the schema's type is {other:?}, not Avro")));
        }
    }
    let (mut open, mut seen, mut definitions) = (vec![root], HashSet::new(), Vec::new());
    while let Some(mut schema) = open.pop() {
        if schema.references.is_empty() {
            definitions.push(schema.schema);
            continue;
        }
        let reference = schema.references.remove(0);
        open.push(schema);
        if seen.insert(reference.name.clone()) {
            if seen.len() > MAX_REFERENCES {
                return Err(FetchError::Unusable(format!(
                    "the schema has more than {MAX_REFERENCES} references"
                )));
            }
            open.push(get_referenced_schema(client, &reference).await?);
        }
    }
    WriterSchema::parse(&definitions)
        .map_err(|error| FetchError::Unusable(format!("invalid Avro schema: {error}")))
}

/// Only the registry's own codes for a missing subject, version or schema blame the message. A bare 404 may come from
/// a proxy, and the client's `retriable` flag excludes 401, 429 and 500.
impl From<SRCError> for FetchError {
    fn from(error: SRCError) -> Self {
        let Some(source) = error.source() else { return Self::Unavailable(error.error) };
        match source.downcast_ref() {
            Some(RawError { error_code: 40401..=40403, message, .. }) => Self::Unusable(format!(
                "not in the schema registry ({message}); check that the producer uses the same one"
            )),
            _ => Self::Unavailable(format!("{}: {}", error.error, report(source))),
        }
    }
}
