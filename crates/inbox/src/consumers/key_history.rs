//! Finds what in a consumer's past can have left a processed event without its key.
//!
//! A trigger on the audit log fills the table `key_history`, so the history is also complete after a rollback or a command of an
//! older CLI, and trimming the log loses none of it.

use serde_json::json;
use sqlx::Pool;

use super::pruning::SweepRecord;
use crate::db::{Consumer, ConsumerId, Dialect, Timed as _, acquire, audit, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::reread::{Doubt, KeyGap, KeyHistory};

const READING: &str = "reading the consumer's history";

/// An event that leaves no other lasting trace.
#[derive(Clone, Copy, Debug)]
enum KeyEvent {
    /// The consumer is older than the table, which was filled from what remained of the audit log.
    Untracked,
    Upsert,
    KeyChanged,
    Forgotten,
    /// It was renamed before the table was filled, which hid its earlier audit entries.
    Renamed,
    ProgressDropped,
    OutOfRange,
    Truncated,
    /// An operator set an offset other than 0.
    OffsetsSet,
}

impl KeyEvent {
    /// Returns the name stored in the database.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Untracked => "untracked",
            Self::Upsert => "upsert",
            Self::KeyChanged => "key_changed",
            Self::Forgotten => "forgotten",
            Self::Renamed => "renamed",
            Self::ProgressDropped => "progress_dropped",
            Self::OutOfRange => "out_of_range",
            Self::Truncated => "truncated",
            Self::OffsetsSet => "offsets_set",
        }
    }

    fn is_in(self, events: &[String]) -> bool {
        events.iter().any(|event| event == self.as_str())
    }
}

/// Records that a worker runs the consumer with `mode = upsert`. Removing the option later does not clear this.
pub async fn record_upsert<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    consumer: ConsumerId,
) -> Result<(), Failure> {
    if KeyEvent::Upsert.is_in(&events::<DB>(&mut *acquire(pool).await?, consumer).await?) {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    audit::record::<DB>(transaction.connection(), "upsert", Some(name), &json!({})).await?;
    transaction.commit().await
}

/// Returns whether the consumer has applied events without storing this definition's keys, as after an upsert or a key change.
pub async fn has_other_keys<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    let events = events::<DB>(&mut *acquire(pool).await?, consumer).await?;
    Ok(KeyEvent::Upsert.is_in(&events) || KeyEvent::KeyChanged.is_in(&events))
}

async fn events<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Vec<String>, Failure> {
    let events = sql("SELECT event FROM handstamp.key_history WHERE consumer = $1").bind(consumer.0);
    events.fetch_all(connection).timed::<DB>(READING).await
}

/// Reads the history of all the consumer's sources, because they share its keys.
pub(super) async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &Consumer,
    sweep: Option<&SweepRecord>,
) -> Result<KeyHistory, Failure> {
    let (has_predecessor, has_imported, has_dropped, has_erased): (bool, bool, bool, bool) = sql(r#"
        SELECT EXISTS (SELECT 1 FROM handstamp.predecessors WHERE consumer = $1 AND "group" IS NOT NULL),
               EXISTS (SELECT 1 FROM handstamp.predecessors WHERE consumer = $1),
               EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND outcome = 'dropped'),
               EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND erased_at > closed_at AND outcome <> 'corrected')"#)
    .bind(consumer.id.0)
    .fetch_one(connection)
    .timed::<DB>(READING)
    .await?;
    let events = events::<DB>(connection, consumer.id).await?;
    let has = |event: KeyEvent| event.is_in(&events);
    // Quoted names, as in `header("position")`, are no key forms.
    let key_has = |form: &str| consumer.key_definition.split('"').step_by(2).any(|part| part.contains(form));
    let gaps = [
        (has(KeyEvent::Upsert), KeyGap::Upsert),
        (sweep.is_some_and(|sweep| sweep.forgotten_before.is_some()), KeyGap::Pruned),
        (has_predecessor, KeyGap::Predecessor),
        (has_imported, KeyGap::Imported),
        (has(KeyEvent::KeyChanged), KeyGap::KeyChanged),
        (has(KeyEvent::Forgotten), KeyGap::Forgotten),
        (has(KeyEvent::Renamed), KeyGap::Renamed),
        (has(KeyEvent::ProgressDropped), KeyGap::ProgressDropped),
        (has(KeyEvent::OutOfRange), KeyGap::OutOfRange),
        (has(KeyEvent::Truncated), KeyGap::Truncated),
        (has_dropped, KeyGap::DroppedLetters),
        (has_erased, KeyGap::ErasedLetters),
    ];
    let doubts = [
        (has(KeyEvent::Untracked), Doubt::EarlierRelease),
        (key_has("with("), Doubt::KeyFunction),
        (key_has("position"), Doubt::PositionKey),
        (has(KeyEvent::OffsetsSet), Doubt::OffsetsSet),
    ];
    Ok(KeyHistory {
        gaps: gaps.into_iter().filter_map(|(is_found, gap)| is_found.then_some(gap)).collect(),
        doubts: doubts.into_iter().filter_map(|(is_found, doubt)| is_found.then_some(doubt)).collect(),
    })
}
