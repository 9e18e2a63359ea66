//! Rewrites a writer's schema into one with the same encoding that the library accepts.
//!
//! Registries and Java accept names, defaults and attributes that the specification forbids, and none of them affects
//! decoding. The library's name validators are global, so replacing them would change the application's own use of it.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use handstamp_core::error::BoxError;
use serde_json::{Value as Json, json};

const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

/// Starts an escaped name.
const ESCAPED: &str = "_x_";

/// Keeps only what decoding needs. Each type gets its escaped full name, and no namespace.
pub(crate) struct Normalizer {
    defined: HashSet<String>,
    keeps_uuids: bool,
    /// The library would resolve references by these too.
    pub(crate) aliases: Aliases,
}

/// The aliases of each record, all as full names.
pub(crate) type Aliases = HashMap<String, Vec<String>>;

impl Normalizer {
    /// Without `keeps_uuids`, a `uuid` becomes its underlying type, which the library does not validate.
    pub(crate) fn new(keeps_uuids: bool) -> Self {
        Self { defined: HashSet::new(), keeps_uuids, aliases: Aliases::new() }
    }

    pub(crate) fn schema(&mut self, schema: &Json, namespace: &str) -> Result<Json, BoxError> {
        let kind = match schema {
            Json::String(name) => return self.reference(name, namespace),
            Json::Array(branches) => {
                return branches.iter().map(|branch| self.schema(branch, namespace)).collect();
            }
            Json::Object(_) => &schema["type"],
            other => return Err(format!("expected a type, found {other}").into()),
        };
        let mut normal = match kind.as_str() {
            Some("record" | "error") => return self.record(schema, namespace),
            Some("enum") => {
                let symbols = list(schema, "symbols")?.iter().map(|symbol| symbol.as_str().map(identifier));
                let symbols = symbols.collect::<Option<Vec<_>>>().ok_or("an enum symbol is not a string")?;
                let name = escape(&self.define(schema, namespace)?);
                return Ok(json!({ "type": "enum", "name": name, "symbols": symbols }));
            }
            Some("array") => {
                return Ok(json!({ "type": "array", "items": self.schema(&schema["items"], namespace)? }));
            }
            Some("map") => {
                return Ok(json!({ "type": "map", "values": self.schema(&schema["values"], namespace)? }));
            }
            Some("fixed") => {
                json!({ "type": "fixed", "name": escape(&self.define(schema, namespace)?), "size": schema["size"] })
            }
            _ => json!({ "type": self.schema(kind, namespace)? }),
        };
        if schema["logicalType"].as_str().is_some_and(|logical| self.keeps_uuids || logical != "uuid") {
            for attribute in ["logicalType", "precision", "scale"] {
                if let Some(value) = schema.get(attribute) {
                    normal[attribute] = value.clone();
                }
            }
        }
        Ok(normal)
    }

    fn record(&mut self, schema: &Json, namespace: &str) -> Result<Json, BoxError> {
        let name = self.define(schema, namespace)?;
        let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
        let aliases = schema["aliases"].as_array().into_iter().flatten().filter_map(Json::as_str);
        self.aliases.insert(name.clone(), aliases.map(|alias| full_name(alias, namespace)).collect());
        let mut fields = Vec::new();
        for field in list(schema, "fields")? {
            let field_name = field["name"].as_str().ok_or("a field has no name")?;
            fields.push(
                json!({ "name": identifier(field_name), "type": self.schema(&field["type"], namespace)? }),
            );
        }
        Ok(json!({ "type": "record", "name": escape(&name), "fields": fields }))
    }

    /// Records a named type, and returns its full name.
    fn define(&mut self, schema: &Json, namespace: &str) -> Result<String, BoxError> {
        let name = schema["name"].as_str().ok_or("a type has no name")?;
        let name = full_name(name, schema["namespace"].as_str().unwrap_or(namespace));
        self.defined.insert(name.clone());
        Ok(name)
    }

    /// Like Java, falls back to the null namespace.
    fn reference(&self, name: &str, namespace: &str) -> Result<Json, BoxError> {
        if PRIMITIVES.contains(&name) {
            return Ok(name.into());
        }
        let candidates = [namespace, ""].map(|namespace| full_name(name, namespace));
        let found = candidates.iter().find(|candidate| self.defined.contains(*candidate));
        Ok(escape(found.ok_or_else(|| format!("the type `{name}` is not defined"))?).into())
    }
}

fn list<'a>(schema: &'a Json, attribute: &str) -> Result<&'a Vec<Json>, String> {
    schema[attribute]
        .as_array()
        .ok_or_else(|| format!("the type {} has no list of {attribute}", schema["name"]))
}

fn full_name(name: &str, namespace: &str) -> String {
    match name.rsplit_once('.') {
        Some(("", name)) => name.to_owned(),
        None if !namespace.is_empty() => format!("{namespace}.{name}"),
        _ => name.to_owned(),
    }
}

/// Escapes the name of a field or symbol if it is invalid, or looks escaped.
fn identifier(name: &str) -> String {
    let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || char == '_');
    if is_valid && !name.starts_with(ESCAPED) { name.to_owned() } else { escape(name) }
}

/// Turns `a-b` into `_x_a_2d_b`.
fn escape(name: &str) -> String {
    name.chars().fold(ESCAPED.to_owned(), |mut escaped, char| {
        if char.is_ascii_alphanumeric() {
            escaped.push(char);
        } else {
            let _infallible = write!(escaped, "_{:x}_", u32::from(char));
        }
        escaped
    })
}

/// Returns the name that the writer's schema has for a normalized type, field or symbol.
pub(crate) fn original(name: String) -> String {
    let Some(escaped) = name.strip_prefix(ESCAPED) else { return name };
    let mut original = String::new();
    for (index, piece) in escaped.split('_').enumerate() {
        if index % 2 == 0 {
            original.push_str(piece);
        } else {
            original.extend(u32::from_str_radix(piece, 16).ok().and_then(char::from_u32));
        }
    }
    original
}
