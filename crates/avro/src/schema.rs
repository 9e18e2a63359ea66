//! Converts Avro data to JSON. Keys and fingerprints depend on this mapping, so it must not change.

use std::collections::HashMap;

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{NamesRef, ResolvedSchema};
use apache_avro::types::Value as Avro;
use apache_avro::{BigDecimal, Schema, Uuid};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use handstamp_core::error::BoxError;
use handstamp_core::format::{Datum, RecordType};
use serde_json::{Value as Json, json};

use crate::normalize::{Aliases, Normalizer, original};

/// Bounds a decimal's scale and its size in bytes, because printing it takes quadratic time.
const MAX_DECIMAL: u64 = 1_000;

/// The member that holds a record's full name. No valid Avro field can have this name.
const TAG: &str = "$type";

/// The schema that a producer wrote a message with.
pub(crate) enum WriterSchema {
    Avro(AvroSchema),
    /// A JSON Schema, whose data is JSON already.
    Json,
    /// The names of a `.proto` file's messages, by index. Empty if the file cannot be parsed.
    Protobuf(HashMap<Vec<u64>, String>),
}

/// Each list has the referenced schemas, each after its own references, and then the message's.
pub(crate) struct AvroSchema {
    schemas: Vec<Schema>,
    /// The schemas to read with, if they differ: those without the logical type `uuid`.
    lenient: Option<Vec<Schema>>,
    /// Whether the whole schema is `bytes`, which most of Confluent's serializers write without a length.
    is_bytes: bool,
    aliases: Aliases,
}

impl WriterSchema {
    pub(crate) fn parse(definitions: &[String]) -> Result<Self, BoxError> {
        let definitions = definitions.iter().map(|text| text.parse()).collect::<Result<Vec<Json>, _>>()?;
        let ((exact, aliases), (lenient, _)) =
            (normalize(&definitions, true)?, normalize(&definitions, false)?);
        Ok(Self::Avro(AvroSchema {
            lenient: (lenient != exact).then(|| parse_fields(&lenient)).transpose()?,
            schemas: parse_fields(&exact)?,
            aliases,
            is_bytes: definitions.last().is_some_and(|root| *root == "bytes" || root["type"] == "bytes"),
        }))
    }

    pub(crate) fn record_type(&self, mut datum: &[u8]) -> Option<RecordType> {
        let Self::Avro(AvroSchema { schemas, aliases, .. }) = self else { return None };
        let (root, is_one_of_several) = match schemas.last()? {
            Schema::Union(union) => {
                // A union starts with the index of its branch.
                let reader = GenericDatumReader::builder(&Schema::Long).build().ok()?;
                let Avro::Long(index) = reader.read_value(&mut datum).ok()? else { return None };
                let is_named = |branch: &&Schema| matches!(branch, Schema::Record(_) | Schema::Ref { .. });
                let records = union.variants().iter().filter(is_named).count();
                (union.variants().get(usize::try_from(index).ok()?)?, records > 1)
            }
            root => (root, false),
        };
        let name = match root {
            Schema::Record(record) => &record.name,
            Schema::Ref { name } => name,
            _ => return None,
        };
        let name = original(name.to_string());
        Some(RecordType { aliases: aliases.get(&name).cloned().unwrap_or_default(), name, is_one_of_several })
    }

    pub(crate) fn to_json(&self, datum: Datum<'_>) -> Result<Vec<u8>, BoxError> {
        match self {
            Self::Json => Ok(datum.bytes.to_vec()),
            Self::Protobuf(_) => {
                Err("the schema's type is Protobuf, not Avro; set `format = protobuf`".into())
            }
            Self::Avro(schema) if !schema.is_bytes => schema.to_json(datum.bytes, datum.tagged),
            Self::Avro(_) if datum.is_key => Err(
                "serializers disagree on the encoding of a schema that is just `bytes`; use `Message::key`"
                    .into(),
            ),
            // Stored keys depend on reading a payload with its length, and trying both forms would be a guess.
            Self::Avro(schema) => schema.to_json(datum.bytes, false).map_err(|error| {
                format!(
                    "{error}; for a schema that is just `bytes`, take `Payload` and skip its first five bytes"
                )
                .into()
            }),
        }
    }
}

impl AvroSchema {
    /// With `tagged`, the JSON also names the outermost record.
    fn to_json(&self, mut datum: &[u8], tagged: bool) -> Result<Vec<u8>, BoxError> {
        let (root, resolved) = resolve(&self.schemas)?;
        let (read_root, read_names) =
            self.lenient.as_deref().map_or_else(|| Ok((root, resolved.clone())), resolve)?;
        let reader = GenericDatumReader::builder(read_root).resolved_writer_schemata(read_names).build()?;
        // The library's errors end with a value, if they have one.
        let without_value =
            |error: apache_avro::Error| error.to_string().split(": ").next().unwrap_or_default().to_owned();
        let value = reader.read_value(&mut datum).map_err(without_value)?;
        if !datum.is_empty() {
            return Err(
                format!("{} trailing bytes; the producer may have used another schema", datum.len()).into()
            );
        }
        Ok(serde_json::to_vec(&convert(value, root, resolved.get_names(), tagged)?)?)
    }
}

/// Makes the definitions the fields of one record, which keeps their order. `Schema::parse_list` does not.
fn normalize(definitions: &[Json], keeps_uuids: bool) -> Result<(Json, Aliases), BoxError> {
    let (mut normalizer, mut fields) = (Normalizer::new(keeps_uuids), Vec::new());
    for definition in definitions {
        fields.push(
            json!({ "name": format!("f{}", fields.len()), "type": normalizer.schema(definition, "")? }),
        );
    }
    Ok((json!({ "type": "record", "name": "HandstampDefinitions", "fields": fields }), normalizer.aliases))
}

fn parse_fields(record: &Json) -> Result<Vec<Schema>, BoxError> {
    let Schema::Record(record) = Schema::parse_str(&record.to_string())? else {
        return Err("expected a record".into());
    };
    Ok(record.fields.into_iter().map(|field| field.schema).collect())
}

fn resolve(schemas: &[Schema]) -> Result<(&Schema, ResolvedSchema<'_>), BoxError> {
    let root = schemas.last().ok_or("the schema is empty")?;
    Ok((root, ResolvedSchema::new_with_schemata(schemas.iter().collect())?))
}

/// The library's own conversion turns a decimal into bytes, because only the schema has its scale.
fn convert(value: Avro, schema: &Schema, names: &NamesRef<'_>, tagged: bool) -> Result<Json, BoxError> {
    let member = |name: String, value, schema| Ok((name, convert(value, schema, names, false)?));
    Ok(match (value, schema) {
        (value, Schema::Ref { name }) => {
            convert(value, names.get(name).ok_or("unresolved type name")?, names, tagged)?
        }
        (Avro::Union(index, value), Schema::Union(union)) => {
            let branch = union.variants().get(index as usize).ok_or("invalid union index")?;
            // Two records can have equal fields, such as a deposit and a refund.
            let is_ambiguous = union.variants().iter().filter(|branch| is_record(branch, names)).count() > 1;
            convert(*value, branch, names, tagged || is_ambiguous)?
        }
        (Avro::Record(values), Schema::Record(record)) => {
            let fields = values.into_iter().zip(&record.fields);
            let tag = tagged.then(|| Ok((TAG.to_owned(), original(record.name.to_string()).into())));
            let fields = fields.map(|((name, value), field)| match original(name) {
                name if tagged && name == TAG => {
                    Err(format!("a field named `{TAG}` hides the record's name").into())
                }
                name => member(name, value, &field.schema),
            });
            tag.into_iter().chain(fields).collect::<Result<_, BoxError>>()?
        }
        (Avro::Map(entries), Schema::Map(map)) => entries
            .into_iter()
            .map(|(key, value)| member(key, value, &map.types))
            .collect::<Result<_, BoxError>>()?,
        (Avro::Array(items), Schema::Array(array)) => items
            .into_iter()
            .map(|item| convert(item, &array.items, names, false))
            .collect::<Result<_, _>>()?,
        (Avro::Decimal(unscaled), Schema::Decimal(schema)) => {
            decimal(&BigDecimal::new(unscaled.into(), schema.scale.try_into()?))?
        }
        (Avro::BigDecimal(number), _) => decimal(&number)?,
        (Avro::Enum(_, symbol), _) => original(symbol).into(),
        // Writers do not check a `uuid`, so any other value is passed on as its underlying type.
        (Avro::String(text), Schema::Uuid(_)) => {
            Uuid::try_parse(&text).map_or(text, |uuid| uuid.to_string()).into()
        }
        (Avro::Bytes(bytes) | Avro::Fixed(_, bytes), Schema::Uuid(_)) => Uuid::from_slice(&bytes)
            .map_or_else(|_| BASE64_STANDARD.encode(&bytes), |uuid| uuid.to_string())
            .into(),
        (Avro::Bytes(bytes) | Avro::Fixed(_, bytes), _) => BASE64_STANDARD.encode(bytes).into(),
        (Avro::Duration(duration), _) => BASE64_STANDARD.encode(<[u8; 12]>::from(duration)).into(),
        // Widening would turn 0.1 into 0.10000000149011612.
        (Avro::Float(number), _) => float(number.to_string().parse()?),
        (Avro::Double(number), _) => float(number),
        (scalar, _) => Json::try_from(scalar)?,
    })
}

fn is_record(schema: &Schema, names: &NamesRef<'_>) -> bool {
    match schema {
        Schema::Ref { name } => matches!(names.get(name), Some(Schema::Record(_))),
        schema => matches!(schema, Schema::Record(_)),
    }
}

/// A string keeps every digit. serde would round a JSON number to a double.
fn decimal(number: &BigDecimal) -> Result<Json, BoxError> {
    let (digits, scale) = number.as_bigint_and_scale();
    if digits.bits() > 8 * MAX_DECIMAL || scale.unsigned_abs() > MAX_DECIMAL {
        return Err(format!("a decimal exceeds {MAX_DECIMAL} bytes or a scale of {MAX_DECIMAL}").into());
    }
    Ok(number.to_plain_string().into())
}

fn float(number: f64) -> Json {
    if number.is_finite() { number.into() } else { number.to_string().into() }
}
