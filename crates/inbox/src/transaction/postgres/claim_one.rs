//! Claims the key of a single message with a text query, which can share a round trip with other statements.
//!
//! sqlx cannot pipeline prepared statements. So a transaction for one message takes its handler's round trips and:
//!
//! | Round trips | When | They carry |
//! |--:|---|---|
//! | 3 | On a connection's first uses | `BEGIN`; the claim; the guard and `COMMIT` |
//! | 2 | On a cached connection | `BEGIN` and the claim; the guard and `COMMIT` |
//! | 1 | In a [chain](super::chain) | The guard, `COMMIT`, and the next message's `BEGIN` and claim |

use std::sync::Arc;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::chain::NextTransaction;
use super::claim::Claimed;
use super::literal::{self, NULL};
use super::units;
use crate::db::ConsumerId;
use crate::db::schema::here;
use crate::transaction::Tracking;
use crate::transaction::claim::{Claim, ClaimRequest};
use crate::transaction::server_run::STARTED_MS;
use crate::transaction::tracking::multirange;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, NextOffset};

/// What a successful claim has found out that also holds for the rest of its chain.
#[derive(Debug)]
pub(super) struct SingleClaim {
    pub(super) consumer: ConsumerId,
    name: String,
    definition: String,
    partition: Option<Arc<TrackedPartition>>,
    uses_snapshot: bool,
    deadlock_timeout: String,
    started_ms: Option<i64>,
}

impl SingleClaim {
    /// Returns whether it has found out all that this request needs.
    pub(super) fn is_like(&self, request: &ClaimRequest<'_>) -> bool {
        (&*self.name, &*self.definition) == (request.consumer, request.definition)
            && self.partition.as_ref() == request.partitions.first().map(|tracking| &tracking.partition)
            && self.started_ms.is_some() == request.checks_server
            && !request.by_day
    }

    pub(super) fn result(
        self,
        request: &ClaimRequest<'_>,
        is_new: bool,
        xid: String,
        lock_timeout: String,
        has_checked_job: bool,
    ) -> (Self, Claimed, Claim) {
        let claim = Claim {
            consumer: Some(self.consumer),
            found: vec![ClaimStatus { inserted: is_new, ..ClaimStatus::default() }],
            ages: Vec::new(),
            answered: Vec::new(),
            rows: expected_rows(request),
            uses_snapshot: self.uses_snapshot,
            has_entered_units: request.units.is_some(),
            has_checked_job,
            server_started_ms: self.started_ms,
        };
        let (deadlock_timeout, started_ms) = (self.deadlock_timeout.clone(), self.started_ms);
        (self, Claimed { xid, lock_timeout, deadlock_timeout, started_ms, batch: None }, claim)
    }
}

/// Claims the key after `begin`, unless that has been sent. Returns `None` if the general claim is needed.
pub(super) async fn claim(
    connection: &mut PgConnection,
    begin: Option<&str>,
    next: Option<Box<NextTransaction>>,
    request: &ClaimRequest<'_>,
) -> sqlx::Result<Option<(SingleClaim, Claimed, Claim)>> {
    let mut script = String::new();
    if let Some(next) = next {
        if let Some(claimed) = next.into_claim(begin, request)? {
            return Ok(Some(claimed));
        }
        script.push_str("ROLLBACK; ");
    }
    script.extend(begin.into_iter().flat_map(|begin| [begin, "; "]));
    script.push_str(&call(request));
    script.extend([", ", STARTED_MS].into_iter().filter(|_| request.checks_server));
    let row = connection.fetch_all(AssertSqlSafe(script)).await?.pop().ok_or(sqlx::Error::RowNotFound)?;
    let Some(mut values) = row.try_get::<Option<Vec<String>>, _>(0)? else { return Ok(None) };
    let has_checked_job = values.len() == 7 && values.pop().is_some_and(|may_run| may_run == "true");
    let malformed = || sqlx::Error::Decode("`claim_one` returned an unexpected result".into());
    let [consumer, is_new, xid, isolation, lock_timeout, deadlock_timeout] =
        <[String; 6]>::try_from(values).map_err(|_| malformed())?;
    let claim = SingleClaim {
        consumer: ConsumerId(consumer.parse().map_err(|_| malformed())?),
        name: request.consumer.to_owned(),
        definition: request.definition.to_owned(),
        partition: request.partitions.first().map(|tracking| Arc::clone(&tracking.partition)),
        uses_snapshot: !isolation.starts_with("read"),
        deadlock_timeout,
        started_ms: request.checks_server.then(|| row.try_get(1)).transpose()?,
    };
    Ok(Some(claim.result(request, is_new == "true", xid, lock_timeout, has_checked_job)))
}

fn call(request: &ClaimRequest<'_>) -> String {
    let place = request.messages[0].place.map_or_else(
        || format!("{}, '0', '{{}}'", [NULL; 6].join(", ")),
        |place| {
            let Tracking { partition, acknowledged, ahead, .. } = &request.partitions[place.part];
            let TrackedPartition { topic, cluster, topic_id, partition, incarnation } = &**partition;
            let (topic, cluster, relied) = (literal::text(topic), literal::text(cluster), multirange(&ahead.relied));
            let offset = place.offset.0;
            format!("{topic}, {cluster}, '{topic_id}', '{partition}', '{incarnation}', '{offset}', '{acknowledged}', '{relied}'")
        },
    );
    format!(
        "SELECT {}({}, {}, {}, {}, {place}, NULL, {}, {})",
        here("handstamp.claim_one"),
        literal::text(request.consumer),
        literal::text(request.definition),
        request.by_day,
        key_arguments(request),
        literal::number(request.job.map(|job| job.id)),
        literal::number(request.job.map(|job| job.token.into())),
    )
}

/// Returns the message's key, its three hashes, its order keys and the lock of its unit.
pub(super) fn key_arguments(request: &ClaimRequest<'_>) -> String {
    let (message, fingerprint) = (&request.messages[0], request.messages[0].remembered());
    let order_keys: Vec<_> = message.order_keys().map(literal::element).collect();
    format!(
        "{}, {}, {}, {}, E'{{{}}}', {}",
        literal::bytes(message.key),
        literal::number(fingerprint.map(Fingerprint::primary)),
        literal::number(fingerprint.and_then(Fingerprint::distinct_canonical)),
        literal::number(fingerprint.and_then(|fingerprint| fingerprint.message_key.map(i64::from))),
        order_keys.join(","),
        literal::number(request.units.and_then(|locks| units::lock_ids(request.consumer, locks).pop())),
    )
}

/// Returns progress rows that lead to the same decisions as the real ones, once a statement has found those as expected.
pub(super) fn expected_rows(request: &ClaimRequest<'_>) -> Vec<Option<ClaimedRow>> {
    let row = |tracking: &Tracking| ClaimedRow {
        next: NextOffset(tracking.acknowledged),
        passed: NextOffset(i64::MIN),
        lost_ahead: false,
    };
    request.partitions.iter().map(row).map(Some).collect()
}
