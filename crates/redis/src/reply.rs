//! The replies of `group.lua`, which are arrays in the order of these fields.

use redis::{FromRedisValue, ParsingError, Value};

use crate::entry::Entry;

/// The reply to `read`.
pub(crate) struct ReadReply {
    pub entries: Vec<Entry>,
    /// How many of the first entries are redeliveries.
    pub claimed: usize,
    /// How many entries were deleted before their acknowledgement.
    pub lost: u64,
    /// The group's position in the stream.
    pub position: String,
    /// Where the scan of pending entries continues. Empty between scans.
    pub cursor: String,
    pub takes_over: bool,
}

/// The reply to `backlog`.
pub(crate) struct BacklogReply {
    pub unread: u64,
    /// The id of the entry that the bookmark refers to.
    pub anchor: String,
    /// Whether that entry is still unacknowledged.
    pub is_pending: bool,
    pub fingerprint: String,
}

impl FromRedisValue for ReadReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (entries, claimed, lost, position, cursor, takes_over) = FromRedisValue::from_redis_value(value)?;
        Ok(Self { entries, claimed, lost, position, cursor, takes_over })
    }
}

impl FromRedisValue for BacklogReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (unread, anchor, is_pending, fingerprint) = FromRedisValue::from_redis_value(value)?;
        Ok(Self { unread, anchor, is_pending, fingerprint })
    }
}
