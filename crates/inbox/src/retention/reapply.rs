//! Applies chosen Kafka records a second time.
//!
//! One transaction deletes an event's key and stores its record, so the event is never without both. A worker then runs the
//! record like any stored message. No offset moves, so no other record can be applied again.

use std::collections::{HashMap, HashSet};

use serde_json::json;
use sha2::{Digest as _, Sha256};
use sqlx::Pool;

use super::lookup;
use crate::consumers::pruning;
use crate::db::{Consumer, Fragments, Timed as _, audit, expand, sql};
use crate::failure::{Failure, Reason};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::{self, NO_UNIT, NewRow, order_keys, transitions};
use handstamp_core::message::Message;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::Fingerprint;

const STEP: &str = "applying events again";

/// The first byte of the `entity` in `versions` that records an event's second run. Its `version` is a hash of the reason.
const REAPPLIED: u8 = 4;

const ON_POSTGRES: Fragments = &[("among", "= ANY (ARRAY (SELECT decode(unnest($2::text[]), 'hex')))")];
const ON_SQLITE: Fragments = &[("among", "IN (SELECT unhex(value) FROM json_each($2))")];

/// An operator's request.
#[derive(Clone, Copy, Debug)]
pub struct ReapplyRequest<'a> {
    pub consumer: &'a Consumer,
    pub reason: &'a str,
    /// Whether to include the events that were applied again for another reason.
    pub is_again: bool,
    pub is_confirmed: bool,
}

/// A record that the operator has selected.
#[derive(Debug)]
pub struct SelectedRecord {
    pub message: Message,
    pub partition: TrackedPartition,
    pub offset: i64,
    /// The stored form of its event key.
    pub key: Vec<u8>,
    /// `None` if only its handler can decode it.
    pub fingerprint: Option<Fingerprint>,
    pub rivals: Rivals,
}

/// How the other selected records with an event key differ, if the handler's `when` may have chosen among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rivals {
    #[default]
    None,
    /// The inbox's fingerprint tells which one has applied.
    OtherPayload,
    Indistinguishable,
}

/// What becomes of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordOutcome {
    /// It runs again.
    Queued,
    /// An earlier request, or an earlier copy in this one, has covered its event.
    AlreadyQueued,
    /// Another record with its event key may be the one that has applied.
    Ambiguous,
    /// It or its event is parked, rejected, dropped, corrected or waiting.
    HasDeadLetter,
    /// The inbox lacks its key, or has that of another payload.
    NotApplied,
}

/// Queues the records of applied events, in their order. Unless the request is confirmed, it only returns the outcomes.
///
/// # Errors
/// `Environment` or `CommitUnknown`. Repeating the call is safe.
pub async fn queue<DB: TransactionStore>(
    pool: &Pool<DB>,
    request: ReapplyRequest<'_>,
    records: &[SelectedRecord],
) -> Result<Vec<RecordOutcome>, Failure> {
    let ReapplyRequest { consumer, reason, is_again, is_confirmed } = request;
    let reason_hash = i64::from_be_bytes(Sha256::digest(reason).first_chunk().copied().unwrap_or_default());
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let sweep = if is_confirmed { pruning::lock_sweep::<DB>(connection, consumer.id).await? } else { None };
    let mut known = KnownEvents::read::<DB>(connection, consumer, records).await?;
    let (mut outcomes, mut rows) = (Vec::new(), Vec::new());
    for record in records {
        let (entity, applied) = (entity(&record.key), known.applied.get(&record.key));
        let earlier = known.reapplied.get(&entity).copied();
        let is_other = |applied: &Option<Fingerprint>| {
            applied.zip(record.fingerprint).is_some_and(|(applied, own)| applied.collides_with(own))
        };
        let outcome = if earlier.is_some_and(|earlier| !is_again || earlier == reason_hash) {
            RecordOutcome::AlreadyQueued
        } else if known.unapplied.contains(&record.key) || has_row::<DB>(connection, consumer, record).await?
        {
            RecordOutcome::HasDeadLetter
        } else if applied.is_none_or(is_other) {
            RecordOutcome::NotApplied
        } else if record.rivals == Rivals::Indistinguishable
            || (record.rivals == Rivals::OtherPayload && applied == Some(&None))
        {
            RecordOutcome::Ambiguous
        } else if !is_confirmed {
            RecordOutcome::Queued
        } else if mark::<DB>(connection, consumer, &entity, earlier, reason_hash).await? {
            lookup::delete::<DB>(connection, consumer.id, &record.key, sweep.as_ref()).await?;
            rows.push(store::<DB>(connection, consumer, record).await?.ok_or_else(waiting::superseded)?);
            RecordOutcome::Queued
        } else {
            RecordOutcome::AlreadyQueued
        };
        if outcome == RecordOutcome::Queued {
            known.reapplied.insert(entity, reason_hash);
        }
        outcomes.push(outcome);
    }
    if !rows.is_empty() {
        transitions::mark_overtaken::<DB>(connection, &rows).await?;
        let queued = records.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == RecordOutcome::Queued);
        let positions: Vec<_> = queued
            .map(|(record, _)| {
                format!("{}[{}]@{}", record.partition.topic, record.partition.partition, record.offset)
            })
            .collect();
        let details = json!({ "records": positions, "reason": reason });
        audit::record::<DB>(connection, "reapply", Some(&consumer.name), &details).await?;
    }
    transaction.commit().await.map(|()| outcomes)
}

fn entity(key: &[u8]) -> Vec<u8> {
    [&[REAPPLIED][..], &Sha256::digest(key)].concat()
}

/// What the database has of some events.
struct KnownEvents {
    applied: HashMap<Vec<u8>, Option<Fingerprint>>,
    /// The keys with an open, dropped or corrected row.
    unapplied: HashSet<Vec<u8>>,
    /// The hash of the last reason, by [`entity`].
    reapplied: HashMap<Vec<u8>, i64>,
}

impl KnownEvents {
    async fn read<DB: TransactionStore>(
        connection: &mut DB::Connection,
        consumer: &Consumer,
        records: &[SelectedRecord],
    ) -> Result<Self, Failure> {
        const APPLIED: &str =
            "SELECT key, fingerprint, canonical FROM handstamp.inbox WHERE consumer = $1 AND key {among}";
        const BY_DAY: &str = "
            {applied} UNION ALL
            SELECT key, fingerprint, canonical FROM handstamp.inbox_by_day WHERE consumer = $1 AND key {among}";
        const UNAPPLIED: &str = "
            SELECT event_key FROM handstamp.dead_letters
            WHERE consumer = $1 AND event_key {among} AND (closed_at IS NULL OR outcome IN ('dropped', 'corrected'))";
        const MARKS: &str =
            "SELECT entity, version FROM handstamp.versions WHERE consumer = $1 AND entity {among}";
        let keys: Vec<_> = records.iter().map(|record| hex::encode(&record.key)).collect();
        let entities: Vec<_> = records.iter().map(|record| hex::encode(entity(&record.key))).collect();
        let reapplied: Vec<(Vec<u8>, i64)> = sql(expand!(MARKS, ON_POSTGRES))
            .sqlite(expand!(MARKS, ON_SQLITE))
            .persistent(false)
            .bind(consumer.id.0)
            .bind_list(entities)
            .fetch_all(connection)
            .timed::<DB>(STEP)
            .await?;
        let unapplied: Vec<Vec<u8>> = sql(expand!(UNAPPLIED, ON_POSTGRES))
            .sqlite(expand!(UNAPPLIED, ON_SQLITE))
            .persistent(false)
            .bind(consumer.id.0)
            .bind_list(&keys)
            .fetch_all(connection)
            .timed::<DB>(STEP)
            .await?;
        let applied: Vec<(Vec<u8>, Option<i64>, Option<i64>)> =
            sql(expand!(BY_DAY, &[("applied", APPLIED)], ON_POSTGRES))
                .sqlite(expand!(APPLIED, ON_SQLITE))
                .persistent(false)
                .bind(consumer.id.0)
                .bind_list(&keys)
                .fetch_all(connection)
                .timed::<DB>(STEP)
                .await?;
        let applied = applied
            .into_iter()
            .map(|(key, raw, canonical)| (key, raw.map(|raw| Fingerprint::new(raw, canonical))));
        Ok(Self {
            applied: applied.collect(),
            unapplied: unapplied.into_iter().collect(),
            reapplied: reapplied.into_iter().collect(),
        })
    }
}

/// Returns whether a record has an open or a dropped row, which need not have its event key.
async fn has_row<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &Consumer,
    SelectedRecord { partition, offset, .. }: &SelectedRecord,
) -> Result<bool, Failure> {
    sql(r#"
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5 AND "offset" = $6
                         AND (closed_at IS NULL OR outcome = 'dropped'))"#)
    .persistent(false)
    .bind(consumer.id.0)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(*offset)
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await
}

/// Records an event's second run. Returns `false` if another request has done so since `earlier` was read.
async fn mark<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &Consumer,
    entity: &[u8],
    earlier: Option<i64>,
    reason_hash: i64,
) -> Result<bool, Failure> {
    sql("
        INSERT INTO handstamp.versions AS known (consumer, entity, version) VALUES ($1, $2, $3)
        ON CONFLICT (consumer, entity) DO UPDATE SET version = $3 WHERE known.version = $4")
    .persistent(false)
    .bind(consumer.id.0)
    .bind(entity)
    .bind(reason_hash)
    .bind(earlier)
    .execute(connection)
    .timed::<DB>(STEP)
    .await
    .map(|written| written == 1)
}

async fn store<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &Consumer,
    SelectedRecord { message, partition, offset, key, .. }: &SelectedRecord,
) -> Result<Option<i64>, Failure> {
    let order_key =
        order_keys::of_message(&partition.topic, message.ordering_key(), Some(partition.partition));
    let row = NewRow {
        consumer: consumer.id,
        reason: Reason::Stored,
        error: "",
        attempts: 0,
        message,
        key: Some(key),
        order_key: order_key.as_ref().map(<[u8; 16]>::as_slice),
        sequence: None,
        position: Some((partition, *offset)),
        source: &partition.topic,
        tenant: None,
        is_set_apart: false,
        unit: NO_UNIT,
        retry_in: None,
        failed_build: None,
    };
    waiting::park::<DB>(connection, &row).timed::<DB>(STEP).await
}
