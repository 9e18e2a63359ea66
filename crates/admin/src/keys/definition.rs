//! Turns a stored key definition back into the source that reads the key.

use handstamp_core::key::KeySource;

/// Returns `None` if only the handler's program can read such a key. It leaks the definition's parts, so call it once.
pub(crate) fn parse(definition: &str) -> Option<KeySource> {
    read(&mut { definition }).filter(|source| source.to_string() == definition)
}

/// Consumes one source from the start of `rest`.
fn read(rest: &mut &str) -> Option<KeySource> {
    let end = rest.find(|char: char| !char.is_ascii_lowercase() && char != '_').unwrap_or(rest.len());
    let name;
    (name, *rest) = rest.split_at(end);
    let Some(arguments) = rest.strip_prefix('(') else {
        return Some(match name {
            "cloudevents" => KeySource::CloudEvents,
            "content_hash" => KeySource::ContentHash(&[]),
            "debezium" => KeySource::Debezium,
            "message_key" => KeySource::MessageKey,
            "position" => KeySource::Position,
            _ => return None,
        });
    };
    *rest = arguments;
    let source = match name {
        "" => KeySource::Composite(list(rest, read)?),
        "content_hash" => {
            *rest = rest.strip_prefix("ignore = [")?;
            KeySource::ContentHash(list(rest, literal)?)
        }
        "header" => KeySource::Header(literal(rest)?),
        "http_header" => KeySource::HttpHeader(literal(rest)?),
        "json" => KeySource::Json(literal(rest)?),
        "message_key" => KeySource::MessageKeyJson(literal(rest)?),
        "unquoted" => KeySource::Unquoted(Box::leak(read(rest)?.into())),
        "uuid" => KeySource::Uuid(Box::leak(read(rest)?.into())),
        _ => return None,
    };
    *rest = rest.trim_start_matches([',', ']']).strip_prefix(')')?;
    Some(source)
}

fn list<T>(rest: &mut &str, item: fn(&mut &str) -> Option<T>) -> Option<&'static [T]> {
    let mut items = vec![item(rest)?];
    while let Some(tail) = rest.strip_prefix(", ") {
        *rest = tail;
        items.push(item(rest)?);
    }
    Some(items.leak())
}

fn literal(rest: &mut &str) -> Option<&'static str> {
    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<String>();
    let text = values.next()?.ok()?;
    *rest = &rest[values.byte_offset()..];
    Some(text.leak())
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn every_definition_without_code_is_read() {
        for definition in [
            r#"uuid(unquoted(header("a\"), b")))"#,
            r#"(json("/id"), message_key, (http_header("X-Id"),), message_key("/id"))"#,
            r#"content_hash(ignore = ["/a", "/b"])"#,
            "cloudevents",
            "position",
        ] {
            assert!(parse(definition).is_some(), "{definition}");
        }
        for definition in ["with(my::key)", r#"(with(key), header("a"))"#, "message_id", "position, more", ""]
        {
            assert!(parse(definition).is_none(), "{definition}");
        }
    }
}
