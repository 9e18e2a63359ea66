use handstamp_flow::Prospect;

/// Why a message is in the `dead_letters` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// It has no usable key.
    Key,
    /// An argument of the handler cannot be read from it.
    Decode,
    /// The handler rejected it.
    Rejected,
    /// An operator dropped a copy of it, or it may be a copy of a rejected message.
    Resent,
    /// The handler exhausted its attempts.
    Failed,
    /// It has no payload, which its handler, key or filter needs.
    Tombstone,
    /// The `when` filter could not be evaluated.
    Filter,
    /// Its key was applied before with another payload, and `on_collision = park`.
    Collision,
    /// Its event is older than pruned keys, and `on_late = park`.
    Late,
    /// An earlier message with the same message key is an open dead letter.
    Blocked,
    /// Its version is unreadable or conflicts with another event's (`newer`, `sequence`).
    Version,
    /// Earlier versions in its sequence have not been applied yet.
    Early,
    /// Its external call may have taken effect, and is not retried automatically.
    Unknown,
    /// The handler ended its transaction while running it.
    TransactionEnded,
    /// It repeatedly caused database failures while other messages succeeded, and `on_stuck = park`.
    Stuck,
    /// The process repeatedly crashed while handling it.
    Crashed,
    /// It is stored for background processing (`mode = stored`). This is not a failure.
    Stored,
}

impl Reason {
    /// Returns what can still become of a dead letter. `has_retries` says whether a `failed` one is retried, and
    /// `may_apply` whether another build could apply a tombstone.
    pub(crate) fn prospect(self, has_retries: bool, may_apply: bool) -> Prospect {
        match self {
            Self::Key | Self::Rejected | Self::Resent | Self::Collision => Prospect::Hopeless,
            Self::Tombstone if !may_apply => Prospect::Hopeless,
            Self::Failed if has_retries => Prospect::Retry,
            Self::Decode | Self::Filter | Self::Tombstone | Self::Crashed => Prospect::Deploy,
            _ => Prospect::Replay,
        }
    }

    /// Returns the name stored in the database.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Decode => "decode",
            Self::Rejected => "rejected",
            Self::Resent => "resent",
            Self::Failed => "failed",
            Self::Tombstone => "tombstone",
            Self::Filter => "filter",
            Self::Collision => "collision",
            Self::Late => "late",
            Self::Blocked => "blocked",
            Self::Version => "version",
            Self::Early => "early",
            Self::Unknown => "unknown",
            Self::TransactionEnded => "transaction_ended_by_handler",
            Self::Stuck => "stuck",
            Self::Crashed => "crashed",
            Self::Stored => "stored",
        }
    }
}
