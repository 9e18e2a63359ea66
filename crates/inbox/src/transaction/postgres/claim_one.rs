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

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::chain::NextTransaction;
use super::claim::Claimed;
use super::literal::{self, NULL};
use super::settings::LocalSettings;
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
    partition: Option<Arc<TrackedPartition>>,
    pub(super) started_ms: Option<i64>,
}

impl SingleClaim {
    /// Returns whether it has found out all that this request needs.
    pub(super) fn is_like(&self, request: &ClaimRequest<'_>) -> bool {
        self.name == request.consumer
            && self.partition.as_ref() == request.partitions.first().map(|tracking| &tracking.partition)
            && self.started_ms.is_some() == request.checks_server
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
    script.push_str(&call(request, None));
    script.extend([", ", STARTED_MS].into_iter().filter(|_| request.checks_server));
    let row = connection.fetch_all(AssertSqlSafe(script)).await?.pop().ok_or(sqlx::Error::RowNotFound)?;
    read(&row, request, request.checks_server.then(|| row.try_get(1)).transpose()?)
}

/// Returns the statement. A later claim of a chain passes its consumer's id and its transaction's settings.
pub(super) fn call(request: &ClaimRequest<'_>, chain: Option<(ConsumerId, LocalSettings)>) -> String {
    let (message, fingerprint) = (&request.messages[0], request.messages[0].remembered());
    let order_keys: Vec<_> = message.order_keys().map(literal::element).collect();
    let place = message.place.map_or_else(
        || [NULL; 8].join(", "),
        |place| {
            let Tracking { partition, acknowledged, ahead, .. } = &request.partitions[place.part];
            let TrackedPartition { topic, cluster, topic_id, partition, incarnation } = &**partition;
            let (topic, offset) = (literal::text(topic), place.offset.0);
            if chain.is_some() {
                return format!("{topic}, NULL, NULL, '{partition}', NULL, '{offset}', NULL, NULL");
            }
            let (cluster, relied) = (literal::text(cluster), multirange(&ahead.relied));
            format!("{topic}, {cluster}, '{topic_id}', '{partition}', '{incarnation}', '{offset}', '{acknowledged}', '{relied}'")
        },
    );
    let [name, lock_ms, owner, settings] = match chain {
        Some((ConsumerId(owner), settings)) => {
            let (lock_ms, settings) = settings.for_chain();
            [NULL.into(), lock_ms, format!("'{owner}'"), settings]
        }
        None => [literal::text(request.consumer), NULL.into(), NULL.into(), NULL.into()],
    };
    format!(
        "SELECT {}({name}, {}, {}, {}, {}, {}, {}, E'{{{}}}', {}, {place}, {lock_ms}, {}, {}, {owner}, {settings})",
        here("handstamp.claim_one"),
        literal::text(request.definition),
        request.by_day,
        literal::bytes(message.key),
        literal::number(fingerprint.map(Fingerprint::primary)),
        literal::number(fingerprint.and_then(Fingerprint::distinct_canonical)),
        literal::number(fingerprint.and_then(|fingerprint| fingerprint.message_key.map(i64::from))),
        order_keys.join(","),
        literal::number(request.units.and_then(|locks| units::lock_ids(request.consumer, locks).pop())),
        literal::number(request.job.map(|job| job.id)),
        literal::number(request.job.map(|job| job.token.into())),
    )
}

/// Decodes the result of [`call`].
pub(super) fn read(
    row: &PgRow,
    request: &ClaimRequest<'_>,
    started_ms: Option<i64>,
) -> sqlx::Result<Option<(SingleClaim, Claimed, Claim)>> {
    let Some([consumer, is_new, xid, isolation, lock_timeout, deadlock_timeout]) =
        row.try_get::<Option<[String; 6]>, _>(0)?
    else {
        return Ok(None);
    };
    let consumer = ConsumerId(consumer.parse().map_err(|error| sqlx::Error::Decode(Box::new(error)))?);
    let single = SingleClaim {
        consumer,
        name: request.consumer.to_owned(),
        partition: request.partitions.first().map(|tracking| Arc::clone(&tracking.partition)),
        started_ms,
    };
    let claim = Claim {
        consumer: Some(consumer),
        found: vec![ClaimStatus { inserted: is_new == "true", ..ClaimStatus::default() }],
        ages: Vec::new(),
        answered: Vec::new(),
        rows: expected_rows(request),
        uses_snapshot: !isolation.starts_with("read"),
        has_entered_units: request.units.is_some(),
        has_checked_job: request.job.is_some(),
        server_started_ms: started_ms,
    };
    Ok(Some((single, Claimed { xid, lock_timeout, deadlock_timeout, started_ms, batch: None }, claim)))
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
