//! Converts Avro data to JSON. Keys and fingerprints depend on this mapping, so it must not change.

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::schema::{NamesRef, ResolvedSchema};
use apache_avro::types::Value as Avro;
use apache_avro::{BigDecimal, Schema};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use handstamp_core::error::BoxError;
use serde_json::{Value as Json, json};

/// Bounds a decimal's scale and its size in bytes, because printing it takes quadratic time.
const MAX_DECIMAL: u64 = 1_000;

/// The member that holds a record's full name. No Avro field can have this name.
const TAG: &str = "$type";

/// The schema that a producer wrote a message with.
pub(crate) enum WriterSchema {
    /// The referenced schemas, each after its own references, and then the message's.
    Avro(Vec<Schema>),
    /// A JSON Schema, whose data is JSON already.
    Json,
}

impl WriterSchema {
    /// Parses the definitions as the fields of one record, which keeps their order. `Schema::parse_list` does not.
    pub(crate) fn parse(definitions: &[String]) -> Result<Self, BoxError> {
        let mut fields = Vec::new();
        for definition in definitions {
            let mut definition: Json = definition.parse()?;
            remove_defaults(&mut definition);
            fields.push(json!({ "name": format!("f{}", fields.len()), "type": definition }));
        }
        let all = json!({ "type": "record", "name": "HandstampDefinitions", "fields": fields });
        let Schema::Record(all) = Schema::parse_str(&all.to_string())? else {
            return Err("expected a record".into());
        };
        Ok(Self::Avro(all.fields.into_iter().map(|field| field.schema).collect()))
    }

    /// With `tagged`, the JSON also names the outermost record.
    pub(crate) fn to_json(&self, mut datum: &[u8], tagged: bool) -> Result<Vec<u8>, BoxError> {
        let Self::Avro(schemas) = self else { return Ok(datum.to_vec()) };
        let root = schemas.last().ok_or("the schema is empty")?;
        let resolved = ResolvedSchema::new_with_schemata(schemas.iter().collect())?;
        let reader = GenericDatumReader::builder(root).resolved_writer_schemata(resolved.clone()).build()?;
        let value = reader.read_value(&mut datum)?;
        if !datum.is_empty() {
            return Err(
                format!("{} trailing bytes; the producer may have used another schema", datum.len()).into()
            );
        }
        Ok(serde_json::to_vec(&convert(value, root, resolved.get_names(), tagged)?)?)
    }
}

/// Decoding never uses a writer's defaults. The library rejects one of the wrong type, which registries do accept.
fn remove_defaults(schema: &mut Json) {
    match schema {
        Json::Object(attributes) => {
            attributes.remove("default");
            attributes.values_mut().for_each(remove_defaults);
        }
        Json::Array(items) => items.iter_mut().for_each(remove_defaults),
        _ => {}
    }
}

/// The library's own conversion turns a decimal into bytes, because only the schema has its scale.
fn convert(value: Avro, schema: &Schema, names: &NamesRef<'_>, tagged: bool) -> Result<Json, BoxError> {
    let member = |(name, value): (String, Avro), schema| Ok((name, convert(value, schema, names, false)?));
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
            let tag = tagged.then(|| Ok((TAG.to_owned(), record.name.to_string().into())));
            let fields = fields.map(|(value, field)| member(value, &field.schema));
            tag.into_iter().chain(fields).collect::<Result<_, BoxError>>()?
        }
        (Avro::Map(entries), Schema::Map(map)) => {
            entries.into_iter().map(|entry| member(entry, &map.types)).collect::<Result<_, BoxError>>()?
        }
        (Avro::Array(items), Schema::Array(array)) => items
            .into_iter()
            .map(|item| convert(item, &array.items, names, false))
            .collect::<Result<_, _>>()?,
        (Avro::Decimal(unscaled), Schema::Decimal(schema)) => {
            decimal(&BigDecimal::new(unscaled.into(), schema.scale.try_into()?))?
        }
        (Avro::BigDecimal(number), _) => decimal(&number)?,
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
