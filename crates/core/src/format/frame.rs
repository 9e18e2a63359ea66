//! Byte prefixes: the UTF-8 byte order mark, and Confluent's schema-registry frame.

/// The longest Protobuf message index, which has one entry per level of nested message types.
const MAX_INDEX_LENGTH: u64 = 100;

/// Splits a frame, which is a zero byte and a four-byte schema id, into the id and the body.
pub(crate) fn split(payload: &[u8]) -> Option<(u32, &[u8])> {
    let (id, body) = payload.strip_prefix(&[0])?.split_first_chunk()?;
    Some((u32::from_be_bytes(*id), body))
}

/// Strips the prefixes that JSON text cannot start with.
///
/// A frame counts only before an object or an array, because a short Avro datum can look like a JSON scalar.
pub(crate) fn json(payload: &[u8]) -> &[u8] {
    let framed = split(payload).map(|(_, body)| without_bom(body));
    framed.filter(|body| is_structured(body)).unwrap_or_else(|| without_bom(payload))
}

fn without_bom(text: &[u8]) -> &[u8] {
    text.trim_prefix(b"\xef\xbb\xbf")
}

/// Returns whether `json` starts like an object or an array.
pub(crate) fn is_structured(json: &[u8]) -> bool {
    matches!(json.trim_ascii_start(), [b'{' | b'[', ..])
}

/// Splits a Protobuf payload into its message index, if it is framed, and the message.
pub(crate) fn protobuf(payload: &[u8]) -> Result<(Option<Vec<u64>>, &[u8]), String> {
    if payload.first() != Some(&0) {
        return Ok((None, payload));
    }
    let invalid = |reason| format!("not Protocol Buffers: {reason}");
    let (_, rest) = split(payload).ok_or_else(|| invalid("the schema-registry frame is truncated"))?;
    let (index, body) = message_index(rest)
        .ok_or_else(|| invalid("the schema-registry frame has invalid message indexes"))?;
    Ok((Some(index), body))
}

/// Splits off a count-prefixed list. A count of zero stands for `[0]`, the schema's first message.
fn message_index(bytes: &[u8]) -> Option<(Vec<u64>, &[u8])> {
    let (count, mut rest) = zigzag(bytes).filter(|(count, _)| *count <= MAX_INDEX_LENGTH)?;
    let mut index = if count == 0 { vec![0] } else { Vec::new() };
    for _ in 0..count {
        let entry;
        (entry, rest) = zigzag(rest)?;
        index.push(entry);
    }
    Some((index, rest))
}

/// Splits off a zigzag varint. Returns `None` if it is truncated, or negative and so not a valid count or index.
fn zigzag(bytes: &[u8]) -> Option<(u64, &[u8])> {
    varint(bytes).filter(|(value, _)| value & 1 == 0).map(|(value, rest)| (value >> 1, rest))
}

/// Splits off a varint of up to 63 bits.
pub(crate) fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0_u64;
    for (index, byte) in bytes.iter().enumerate().take(9) {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Some((value, &bytes[index + 1..]));
        }
    }
    None
}
