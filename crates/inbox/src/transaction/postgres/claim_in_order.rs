//! Claims several messages that arrive in partition order and for the first time, as nearly all do.
//!
//! Plan nodes dominate the cost of a small statement, so this one has only the parts that its request needs.

use std::collections::HashSet;

use sqlx::postgres::{PgArguments, PgRow};
use sqlx::{Arguments as _, Encode, PgConnection, Postgres, Row as _, Type};

use super::claim::{Claimed, NOW, Scans, TRANSACTION, columns, progress_row, table, uses_snapshot};
use super::claim_one::expected_rows;
use super::sharing::{BatchBaseline, entry_columns, fallback_lock};
use super::units;
use crate::db::ConsumerId;
use crate::db::schema::in_schema;
use crate::transaction::Tracking;
use crate::transaction::claim::IS_FINAL;
use crate::transaction::claim::{Claim, ClaimItem, ClaimRequest};
use handstamp_flow::ClaimStatus;

/// Claims the keys, if each progress row is as expected, has no offset of the request and nothing in `ahead`, no order
/// key is blocked, no event key has a final answer, the units are free and some key is new.
/// Otherwise writes nothing and returns `None`.
pub(super) async fn claim(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
    scans: Scans,
) -> sqlx::Result<Option<(Claimed, Claim)>> {
    let ClaimRequest { partitions, messages, .. } = *request;
    let is_ordered = partitions.iter().all(|tracking| tracking.ahead.relied.is_empty());
    if !is_ordered || messages.len() < 2 || messages.iter().all(|message| message.key.is_none()) {
        return Ok(None);
    }
    let mut parameters = Parameters::default();
    let statement = statement(request, scans, &mut parameters)?;
    let row = sqlx::query_with(in_schema(statement), parameters.0).fetch_optional(connection).await?;
    row.map(|row| read(request, &row)).transpose()
}

fn read(request: &ClaimRequest<'_>, row: &PgRow) -> sqlx::Result<(Claimed, Claim)> {
    let batch = request.starts_batch.then(|| BatchBaseline::read(row)).transpose()?;
    let claimed = Claimed { batch, ..Claimed::read(row)? };
    // `None` if all keys are new.
    let new: Option<HashSet<Vec<u8>>> = row.try_get::<Option<Vec<_>>, _>("stamped")?.map(HashSet::from_iter);
    let found = request.messages.iter().map(|message| ClaimStatus {
        inserted: message.key.is_some_and(|key| new.as_ref().is_none_or(|new| new.contains(key))),
        ..ClaimStatus::default()
    });
    let claim = Claim {
        consumer: Some(ConsumerId(row.try_get("consumer")?)),
        found: found.collect(),
        ages: Vec::new(),
        answered: Vec::new(),
        rows: expected_rows(request),
        uses_snapshot: uses_snapshot(row)?,
        has_entered_units: request.units.is_some(),
        has_checked_job: false,
        server_started_ms: claimed.started_ms,
    };
    Ok((claimed, claim))
}

/// Keys are inserted in sorted order, so transactions that claim the same keys cannot deadlock. The aggregates make the
/// batch's lock timeout start only after the last insert.
fn statement(request: &ClaimRequest<'_>, scans: Scans, parameters: &mut Parameters) -> sqlx::Result<String> {
    let (table, conditions) = (table(request), conditions(request, parameters)?);
    let keyed = request.messages.iter().filter_map(|message| Some((message.key?, message.remembered())));
    let mut keyed: Vec<_> = keyed.collect();
    // Of an in-batch duplicate, the first fingerprint is stored.
    keyed.sort_by_key(|(key, fingerprint)| (*key, fingerprint.is_none()));
    keyed.dedup_by_key(|(key, _)| *key);
    let (keys, fingerprints): (Vec<_>, Vec<_>) = keyed.into_iter().unzip();
    let (raw, canonical, message_keys) = columns(&fingerprints);
    let (keys, raw, canonical) = (parameters.add(keys)?, parameters.add(raw)?, parameters.add(canonical)?);
    let message_keys = parameters.add(message_keys)?;
    let (on_conflict, stamped) = if request.expects_new {
        ("", "NULL::bytea[]".to_owned())
    } else {
        (
            "ON CONFLICT DO NOTHING",
            format!("CASE WHEN count(*) < cardinality({keys}) THEN array_agg(key) END"),
        )
    };
    let entry = if request.starts_batch {
        format!(", {}", entry_columns(&parameters.add(fallback_lock(request.consumer))?))
    } else {
        String::new()
    };
    Ok(format!(
        "WITH stamped AS (
             INSERT INTO {table} (at, consumer, key, fingerprint, canonical, message_key)
             SELECT {NOW}, id, unnest({keys}), unnest({raw}), unnest({canonical}), unnest({message_keys})
             FROM handstamp.consumers c WHERE {conditions}
               AND NOT EXISTS (SELECT FROM handstamp.dead_letters
                               WHERE consumer = c.id AND event_key = ANY ((SELECT {keys})::bytea[]) AND {IS_FINAL})
             {on_conflict} RETURNING consumer, key
         )
         SELECT min(consumer) AS consumer, {stamped} AS stamped, {TRANSACTION}{entry}{} FROM stamped HAVING count(*) > 0",
        scans.restore()
    ))
}

/// Returns the conditions on the consumer's row.
fn conditions(request: &ClaimRequest<'_>, parameters: &mut Parameters) -> sqlx::Result<String> {
    let (name, definition) = (parameters.add(request.consumer)?, parameters.add(request.definition)?);
    let mut conditions = vec![format!("name = {name} AND key_definition = {definition}")];
    conditions.extend(progress(request, parameters)?);
    let order_keys: Vec<_> = request.messages.iter().flat_map(ClaimItem::order_keys).collect();
    if !order_keys.is_empty() {
        let keys = parameters.add(order_keys)?;
        conditions.push(format!(
            "NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = id AND order_key = ANY ({keys}))"
        ));
    }
    if let Some(locks) = request.units {
        let ids = parameters.add(units::lock_ids(request.consumer, locks))?;
        conditions.push(units::try_lock(&ids, locks.slots.is_power_of_two()));
    }
    Ok(conditions.join(" AND "))
}

/// Returns the condition on the progress rows, if there are any.
fn progress(request: &ClaimRequest<'_>, parameters: &mut Parameters) -> sqlx::Result<Option<String>> {
    let ClaimRequest { partitions, messages, .. } = *request;
    let Some(Tracking { partition: first, acknowledged, .. }) = partitions.first() else { return Ok(None) };
    let mut lowest = vec![i64::MAX; partitions.len()];
    for place in messages.iter().filter_map(|message| message.place) {
        lowest[place.part] = lowest[place.part].min(place.offset.0);
    }
    let (topic, cluster) = (parameters.add(&*first.topic)?, parameters.add(&*first.cluster)?);
    let topic_id = parameters.add(first.topic_id)?;
    let is_ordered = format!("cluster = {cluster} AND topic_id = {topic_id} AND isempty(ahead)");
    if let [_] = partitions {
        let (partition, incarnation) = (parameters.add(first.partition)?, parameters.add(first.incarnation)?);
        let (acknowledged, lowest) = (parameters.add(acknowledged)?, parameters.add(lowest[0])?);
        return Ok(Some(format!(
            "(SELECT {is_ordered} AND incarnation = {incarnation} AND next >= {acknowledged} AND passed <= {lowest} {})",
            progress_row("id", &topic, &partition)
        )));
    }
    // A partition that was opened under another topic id matches no row.
    let numbers = partitions.iter().map(|Tracking { partition, .. }| {
        ((&partition.cluster, partition.topic_id) == (&first.cluster, first.topic_id))
            .then_some(partition.partition)
    });
    let numbers = parameters.add(numbers.collect::<Vec<_>>())?;
    let incarnations =
        parameters.add(partitions.iter().map(|it| it.partition.incarnation).collect::<Vec<_>>())?;
    let acknowledged = parameters.add(partitions.iter().map(|it| it.acknowledged).collect::<Vec<_>>())?;
    let lowest = parameters.add(lowest)?;
    let row = progress_row("id", &topic, "wanted");
    // The subquery hides the array's size, which could make PostgreSQL plan each execution again.
    Ok(Some(format!(
        "cardinality({numbers}) = (
             SELECT count(*) FROM unnest((SELECT {numbers})) WITH ORDINALITY AS parts (wanted, part)
             WHERE (SELECT {is_ordered} AND incarnation = ({incarnations})[part] AND next >= ({acknowledged})[part]
                           AND passed <= ({lowest})[part] {row}))"
    )))
}

#[derive(Default)]
struct Parameters(PgArguments);

impl Parameters {
    /// Binds a value, and returns its placeholder.
    fn add<'q>(&mut self, value: impl Encode<'q, Postgres> + Type<Postgres>) -> sqlx::Result<String> {
        self.0.add(value).map_err(sqlx::Error::Encode)?;
        Ok(format!("${}", self.0.len()))
    }
}
