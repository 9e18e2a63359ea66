//! Divides many rows between statements.

/// The limits of one statement, which bound its duration and its memory.
pub(crate) const MAX_ROWS: usize = 1_000;
const MAX_BYTES: usize = 4 << 20;

/// Returns each statement's rows, given the size of a row. One that exceeds the limit is alone.
pub(crate) fn chunks<T>(mut rows: &[T], size: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut chunks = Vec::new();
    while !rows.is_empty() {
        let mut bytes = 0;
        let fitting = rows.iter().take(MAX_ROWS).take_while(|row| {
            bytes += size(row);
            bytes <= MAX_BYTES
        });
        let (chunk, later) = rows.split_at(fitting.count().max(1));
        chunks.push(chunk);
        rows = later;
    }
    chunks
}
