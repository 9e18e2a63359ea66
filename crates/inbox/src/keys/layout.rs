//! Which tables hold a consumer's keys, as its key definition records it.

/// The suffix of the key definition of a consumer with daily tables. It prevents a worker that expects the other layout
/// from claiming.
pub const BY_DAY: &str = ", by day";

/// The suffix of the key definition while keys are being moved between layouts.
pub(crate) const MOVING: &str = ", being moved";

/// The table layout of a consumer's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboxLayout {
    /// One table for all keys.
    Together,
    /// One table per day.
    ByDay,
    /// The keys are being moved between layouts.
    Moving,
}

impl InboxLayout {
    pub(crate) fn of(by_day: bool) -> Self {
        if by_day { Self::ByDay } else { Self::Together }
    }
}

/// Splits a stored key definition into the key source and the layout.
pub fn split(definition: &str) -> (&str, InboxLayout) {
    if let Some(definition) = definition.strip_suffix(BY_DAY) {
        return (definition, InboxLayout::ByDay);
    }
    definition
        .strip_suffix(MOVING)
        .map_or((definition, InboxLayout::Together), |definition| (definition, InboxLayout::Moving))
}
