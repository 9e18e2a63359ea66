//! Payloads with `content-encoding: gzip`.

use bytes::Bytes;

use crate::message::HeadersIter;

/// The largest decompressed payload. A few kilobytes of gzip can expand to this.
const MAX_SIZE: usize = 16 << 20;

/// The best compression that deflate can reach.
const MAX_RATIO: usize = 1032;

pub(super) const MAGIC: &[u8] = &[0x1f, 0x8b];

/// Requires the magic number as well as the header, because a proxy may decompress a payload and keep its headers.
pub(crate) fn is_declared(payload: &[u8], mut headers: HeadersIter<'_>) -> bool {
    // Spring AMQP appends the character set: `gzip, UTF-8`, or `gzip:UTF-8` in older versions.
    let names_gzip = |value: &[u8]| {
        let mut codings = value.split(|byte| b",:".contains(byte)).map(<[u8]>::trim_ascii);
        codings.any(|coding| coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip"))
    };
    payload.starts_with(MAGIC)
        && headers.any(|(name, value)| {
            name.eq_ignore_ascii_case(b"content-encoding") && value.is_some_and(names_gzip)
        })
}

/// Returns the decompressed size that the trailer states, up to the limit.
pub(crate) fn stated_size(payload: &[u8]) -> usize {
    // The trailer covers only the last member, so assume the worst if the start of a member occurs again.
    if payload.windows(3).skip(1).any(|start| start == [0x1f, 0x8b, 8]) {
        return payload.len().saturating_mul(MAX_RATIO).min(MAX_SIZE);
    }
    payload.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize).min(MAX_SIZE)
}

/// Decompresses one or more concatenated members, and stops as soon as the output exceeds the limit.
#[cfg(feature = "gzip")]
pub(crate) fn decompress(mut payload: &[u8]) -> Result<Bytes, String> {
    use std::io::{ErrorKind, Read as _};

    let mut content = Vec::new();
    // `MultiGzDecoder` would report trailing data as a truncated or corrupt member.
    let cause = loop {
        let room = (MAX_SIZE + 1 - content.len()) as u64;
        let read = flate2::bufread::GzDecoder::new(&mut payload).take(room).read_to_end(&mut content);
        match read.map_err(|error| error.kind()) {
            Ok(_) if content.len() > MAX_SIZE => {
                let advice = super::appearance::READ_BYTES;
                return Err(format!(
                    "the gzip payload expands to more than {} MiB; {advice}",
                    MAX_SIZE >> 20
                ));
            }
            Ok(_) if payload.is_empty() => return Ok(content.into_boxed_slice().into()),
            Ok(_) if payload.starts_with(MAGIC) => {}
            Ok(_) => break "it is followed by other data",
            Err(ErrorKind::UnexpectedEof) => break "it is truncated",
            Err(ErrorKind::OutOfMemory) => break "out of memory",
            Err(_) => break "it is corrupt",
        }
    };
    Err(format!("failed to decompress the gzip payload: {cause}"))
}

#[cfg(not(feature = "gzip"))]
pub(crate) fn decompress(_: &[u8]) -> Result<Bytes, String> {
    Err("the payload is compressed with gzip; enable the `gzip` feature of handstamp".to_owned())
}
