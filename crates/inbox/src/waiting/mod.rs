//! The `dead_letters` table: failed, waiting, stored and enqueued messages. A record is copied byte for byte in
//! the transaction that advances the progress past it.

#[macro_use]
mod may_run;

/// Selects the columns of a [`DeadLetter`] from the rows `d`.
macro_rules! letters {
    () => {
        r#"SELECT d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
                  d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.payload, d.headers, d.timestamp_ms,
                  {unix d.parked_at} AS parked_at,
                  {unix d.closed_at} AS closed_at, d.outcome, {unix d.erased_at} AS erased_at,
                  {unix d.replay_at} AS replay_at, d.replays, d.replay_error, d.relay_error,
                  {unix {now} - d.retrying_since} AS retried_for, coalesce(d.replay_at <= {now}, false) AS is_due,
                  coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.entity, d.version, d.was_stored
           FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
           "#
    };
}

pub mod backlog;
pub mod dispatch;
pub(crate) mod order_keys;
pub(crate) mod park;
pub mod retries;
mod row;
pub mod transitions;
pub mod versions;

pub(crate) use self::park::turn;
pub use self::park::{NewDeadLetter, digest, park};
pub use self::row::DeadLetter;
pub use handstamp_flow::waiting::WaitingState;

/// The `source` of a message that has no tracked position.
pub const DIRECT_SOURCE: &str = "apply";

/// The `unit` of a message that is ordered with no other.
pub const NO_UNIT: i32 = -1;

/// The SQL condition for a `Selection`, except for its `closed` field.
macro_rules! selected {
    () => {
        "($1::int8[] = {empty} OR d.id {in $1}) AND ($2::text IS NULL OR c.name = $2)
         AND (d.reason = $3 OR $3::text IS NULL AND (d.reason <> 'stored' OR $1 <> {empty}))
         AND ($4::text IS NULL OR coalesce(d.topic, d.source) = $4)"
    };
}

/// The outcome of a replay that called the handler.
pub const REPLAYED: &str = "replayed";

/// The outcome of a replay that found its key in the inbox.
pub const APPLIED_ELSEWHERE: &str = "applied_elsewhere";

/// The outcome of a replay that skipped the message, because its entity had moved past its version.
pub const STALE: &str = "stale";

/// The outcome of a dead letter that an operator dropped.
pub const DROPPED: &str = "dropped";

/// The `replay_error` of a dead letter whose replay was cancelled or cut off by a limit. Workers compare this stored
/// value: a `blocked` dead letter that has it is not replayed automatically after its predecessor.
pub const STOPPED: &str = "stopped by an operator";
