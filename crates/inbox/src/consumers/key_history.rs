//! Finds what in a consumer's past can have left a processed event without its key.

use super::pruning::SweepRecord;
use super::upserts::UPSERT;
use crate::db::{Consumer, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use handstamp_flow::reread::{Doubt, KeyGap, KeyHistory};

/// Reads the history of all the consumer's sources, because they share its keys.
pub(super) async fn read<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &Consumer,
    sweep: Option<&SweepRecord>,
) -> Result<KeyHistory, Failure> {
    let step = "reading the consumer's history";
    // The releases before that migration audited less.
    let is_older: bool = sql("
        SELECT registered_at < (SELECT applied_at FROM handstamp.migrations WHERE version = 57)
        FROM handstamp.consumers WHERE id = $1")
    .bind(consumer.id.0)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    let (has_predecessor, has_dropped, has_erased): (bool, bool, bool) = sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.predecessors WHERE consumer = $1),
               EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND outcome = 'dropped'),
               EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND erased_at IS NOT NULL)")
    .bind(consumer.id.0)
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    // An adoption is recorded as a reset. One to offset 0 skips nothing.
    let actions: Vec<String> = sql(r#"
        SELECT DISTINCT action FROM handstamp.audit
        WHERE consumer = $1 AND (action <> 'progress reset' OR details NOT LIKE '%"next":0%')"#)
    .bind(consumer.name.as_str())
    .fetch_all(connection)
    .timed::<DB>(step)
    .await?;
    let is_audited = |wanted: &str| actions.iter().any(|action| action == wanted);
    // Quoted names, as in `header("position")`, are no key forms.
    let key_has = |form: &str| consumer.key_definition.split('"').step_by(2).any(|part| part.contains(form));
    let gaps = [
        (is_audited(UPSERT), KeyGap::Upsert),
        (sweep.is_some_and(|sweep| sweep.forgotten_before.is_some()), KeyGap::Pruned),
        (has_predecessor, KeyGap::Predecessor),
        (is_audited("consumers import"), KeyGap::Imported),
        (is_audited("consumers accept-key"), KeyGap::KeyChanged),
        (is_audited("forget"), KeyGap::Forgotten),
        (is_audited("consumers rename"), KeyGap::Renamed),
        (is_audited("progress drop"), KeyGap::ProgressDropped),
        (is_audited("gap"), KeyGap::OutOfRange),
        (is_audited("log truncation"), KeyGap::Truncated),
        (has_dropped, KeyGap::DroppedLetters),
        (has_erased, KeyGap::ErasedLetters),
    ];
    let doubts = [
        (is_older, Doubt::EarlierRelease),
        (key_has("with("), Doubt::KeyFunction),
        (key_has("position"), Doubt::PositionKey),
        (is_audited("progress reset"), Doubt::OffsetsSet),
    ];
    Ok(KeyHistory {
        gaps: gaps.into_iter().filter_map(|(is_found, gap)| is_found.then_some(gap)).collect(),
        doubts: doubts.into_iter().filter_map(|(is_found, doubt)| is_found.then_some(doubt)).collect(),
    })
}
