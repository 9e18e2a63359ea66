//! Finds the stored keys that an operator's input can mean.

use sqlx::Pool;

use super::{KeyEncoding, shape, stored};
use handstamp_core::key::{Key, KeyError};
use handstamp_inbox::api::Store;
use handstamp_inbox::db::{Consumer, ConsumerId};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::keys::layout;
use handstamp_inbox::retention::lookup::{KeyStatus, look_up};

/// Returns the stored forms to look for. There is at least one, and several only if a function makes the keys.
pub(crate) fn candidates(
    consumer: &Consumer,
    input: &str,
    kind: Option<KeyEncoding>,
) -> Result<Vec<Vec<u8>>, KeyError> {
    let (definition, _) = layout::split(&consumer.key_definition);
    if kind.is_some() {
        return Ok(vec![stored(definition, input, kind)?]);
    }
    Ok(shape(definition)?.candidates(input)?.iter().map(Key::stored).collect())
}

/// Returns the candidates that are in the inbox or have dead letters.
pub(crate) async fn find<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    candidates: &[Vec<u8>],
) -> Result<Vec<(Vec<u8>, KeyStatus)>, Failure> {
    let mut found = Vec::new();
    for key in candidates {
        let status = look_up(pool, consumer, key).await?;
        if status.processed_at.is_some() || !status.letters.is_empty() {
            found.push((key.clone(), status));
        }
    }
    Ok(found)
}
