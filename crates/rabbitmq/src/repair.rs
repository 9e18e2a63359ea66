//! Takes out of a frame what lapin cannot parse.
//!
//! RabbitMQ relays names and properties that are not UTF-8, tables of any depth, and header frames that its own headers
//! have made larger than `frame_max`. lapin closes the connection on each, which returns every prefetched message.

use lapin::protocol::basic::parse_properties;
use lapin::types::parsing::parse_field_table;

/// The class, weight and body size that precede the properties.
const HEADER_PREFIX: usize = 12;
/// An upper bound on the size of everything in a header frame but the table's entries.
const MAX_PROPERTIES: usize = 2_700;

/// The properties in the order of their flags.
const PROPERTIES: [(&str, Kind); 14] = [
    ("content_type", Kind::Text),
    ("content_encoding", Kind::Text),
    ("headers", Kind::Table),
    ("delivery_mode", Kind::Fixed(1)),
    ("priority", Kind::Fixed(1)),
    ("correlation_id", Kind::Text),
    ("reply_to", Kind::Text),
    ("expiration", Kind::Text),
    ("message_id", Kind::Text),
    ("timestamp", Kind::Fixed(8)),
    ("type", Kind::Text),
    ("user_id", Kind::Text),
    ("app_id", Kind::Text),
    ("cluster_id", Kind::Text),
];

#[derive(Clone, Copy)]
enum Kind {
    Text,
    Table,
    Fixed(usize),
}

/// What was taken out of one message.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    /// The frame has an empty string for each of these.
    pub properties: Vec<(&'static str, Vec<u8>)>,
    /// Each name with its string, or with the encoding of any other value.
    pub headers: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Removed {
    pub fn is_empty(&self) -> bool {
        self.properties.is_empty() && self.headers.is_empty()
    }

    pub fn property(&self, name: &str) -> Option<&[u8]> {
        self.properties.iter().find(|(other, _)| *other == name).map(|(_, value)| &value[..])
    }

    /// Says what is wrong with the message.
    pub fn describe(&self) -> String {
        let properties = self.properties.iter().map(|(name, _)| format!("`{name}` is not UTF-8"));
        let headers = self.headers.iter().take(3).map(|(name, _)| {
            format!(
                "header `{}` is too large, too deep, or has a name that is not UTF-8",
                name.escape_ascii()
            )
        });
        properties.chain(headers).collect::<Vec<_>>().join("; ")
    }

    /// Copies a short string, or an empty one if it is not UTF-8.
    fn copy_text(&mut self, name: &'static str, input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
        let field = input.split_off(..=usize::from(*input.first()?))?;
        if str::from_utf8(&field[1..]).is_ok() {
            output.extend(field);
        } else {
            output.push(0);
            self.properties.push((name, field[1..].to_vec()));
        }
        Some(())
    }

    /// Returns the tag of a `basic.deliver`, and the frame's payload with its strings repaired.
    pub fn repair_deliver(&mut self, mut input: &[u8]) -> Option<(u64, Vec<u8>)> {
        let mut output = Vec::with_capacity(input.len());
        output.extend(input.split_off(..4)?);
        self.copy_text("consumer_tag", &mut input, &mut output)?;
        let tag = u64::from_be_bytes(*input.first_chunk()?);
        output.extend(input.split_off(..9)?);
        self.copy_text("exchange", &mut input, &mut output)?;
        self.copy_text("routing_key", &mut input, &mut output)?;
        Some((tag, output))
    }

    /// Returns a header frame's repaired payload, or `None` if it needs no repair or allows none.
    pub fn repair_header(&mut self, mut input: &[u8], max_size: usize) -> Option<Vec<u8>> {
        if input.len() <= max_size && parse_properties(input.get(HEADER_PREFIX..)?).is_ok() {
            return None;
        }
        let mut output = input.split_off(..HEADER_PREFIX + 2)?.to_vec();
        let flags = u16::from_be_bytes(*output.last_chunk()?);
        for (index, (name, kind)) in PROPERTIES.into_iter().enumerate() {
            match kind {
                _ if flags & (0x8000 >> index) == 0 => {}
                Kind::Text => self.copy_text(name, &mut input, &mut output)?,
                Kind::Fixed(size) => output.extend(input.split_off(..size)?),
                Kind::Table => {
                    let entries = &input.split_off(..long_size(input)?)?[4..];
                    output.extend(table(
                        &self.keep_entries(entries, max_size.saturating_sub(MAX_PROPERTIES))?,
                    )?);
                }
            }
        }
        Some(output)
    }

    /// Returns the smallest entries that lapin can parse and that fit into `room` bytes.
    fn keep_entries(&mut self, mut input: &[u8], room: usize) -> Option<Vec<u8>> {
        let (mut entries, mut kept) = (Vec::new(), Vec::new());
        while let Some(&length) = input.first() {
            let value_at = usize::from(length) + 1;
            entries.push((input.split_off(..value_at + value_size(input.get(value_at..)?)?)?, value_at));
        }
        entries.sort_by_key(|(entry, _)| entry.len());
        for (entry, value_at) in entries {
            if kept.len() + entry.len() <= room && parse_field_table(&table(entry)?[..]).is_ok() {
                kept.extend(entry);
            } else {
                let skipped = if matches!(entry[value_at], b'S' | b'x') { 5 } else { 0 };
                self.headers.push((entry[1..value_at].to_vec(), entry[value_at + skipped..].to_vec()));
            }
        }
        Some(kept)
    }
}

fn table(entries: &[u8]) -> Option<Vec<u8>> {
    Some([&u32::try_from(entries.len()).ok()?.to_be_bytes(), entries].concat())
}

/// Returns the size of a field that starts with a four-byte length.
fn long_size(input: &[u8]) -> Option<usize> {
    Some(4 + u32::from_be_bytes(*input.first_chunk()?) as usize)
}

/// Returns the size of a table's value with its type.
fn value_size(input: &[u8]) -> Option<usize> {
    let size = match input.first()? {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'u' | b'U' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        _ => long_size(&input[1..])?,
    };
    Some(1 + size)
}
