//! Claims the key of a single message with a text query, which can share a round trip with other statements.
//!
//! sqlx cannot pipeline prepared statements. So a transaction for one message takes its handler's round trips and:
//!
//! | Round trips | When | They carry |
//! |--:|---|---|
//! | 3 | On a connection's first uses | `BEGIN`; the claim; the guard and `COMMIT` |
//! | 2 | On a cached connection | `BEGIN` and the claim; the guard and `COMMIT` |
//! | 1 | While its partition has a backlog and a connection | The guard, `COMMIT`, and the next record's `BEGIN` and claim |
//!
//! 1. **A record gets only the claim that it would have made itself.** Any other is rolled back first. Checked by
//!    `a_claim_for_another_record_is_rolled_back`.
//! 2. **A failure of the next claim says nothing about the commit before it.** That record claims again. Checked by
//!    `a_commit_neither_waits_for_the_next_key_nor_fails_with_it`.
//! 3. **No transaction waits for a record that does not come.** Checked by `an_unused_claim_releases_its_key`.

use std::fmt::Write as _;

use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::claim::Claimed;
use super::literal::{self, NULL};
use super::units;
use crate::db::ConsumerId;
use crate::db::schema::here;
use crate::transaction::Tracking;
use crate::transaction::claim::{Claim, ClaimRequest};
use crate::transaction::server_run::STARTED_MS;
use crate::transaction::tracking::multirange;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, Millis, NextOffset};

/// How long the next record's claim may wait for a lock, and so delay the answer to a COMMIT.
const PATIENCE: Millis = Millis(50);

/// A transaction that a commit has begun for the next record.
#[derive(Debug)]
pub(super) struct NextTransaction {
    begin: String,
    arguments: String,
    /// The result of its claim, unless that failed.
    pub(super) row: Option<PgRow>,
}

impl NextTransaction {
    /// Returns the statements to append to a COMMIT. `begin` and `lock_timeout` are those of the committing transaction.
    pub(super) fn script(begin: String, lock_timeout: Millis, request: &ClaimRequest<'_>) -> (String, Self) {
        let (arguments, Millis(patience), Millis(usual)) =
            (arguments(request), PATIENCE.min(lock_timeout), lock_timeout);
        // The guard has just checked that the row covers what was acknowledged, and the next guard checks it again.
        let script = format!(
            "; {begin}; SET LOCAL lock_timeout = {patience}; {arguments}, '0', '{{}}', '{usual}', NULL, NULL)"
        );
        (script, Self { begin, arguments, row: None })
    }
}

/// Claims the key after `begin`, unless that has been sent. Returns `None` if the general claim is needed.
pub(super) async fn claim(
    connection: &mut PgConnection,
    begin: Option<&str>,
    next: Option<Box<NextTransaction>>,
    request: &ClaimRequest<'_>,
) -> sqlx::Result<Option<(Claimed, Claim)>> {
    let (arguments, mut script) = (arguments(request), String::new());
    if let Some(next) = next {
        if let Some(row) = next.row.filter(|_| Some(&*next.begin) == begin && next.arguments == arguments)
            && let Some(claimed) = read(&row, request)?
        {
            return Ok(Some(claimed));
        }
        script.push_str("ROLLBACK; ");
    }
    let (acknowledged, relied) = match request.partitions {
        [Tracking { acknowledged, ahead, .. }] => (*acknowledged, multirange(&ahead.relied)),
        _ => (0, "{}".to_owned()),
    };
    script.extend(begin.into_iter().flat_map(|begin| [begin, "; "]));
    let [job, token] =
        [request.job.map(|job| job.id), request.job.map(|job| job.token.into())].map(literal::number);
    let _ = write!(script, "{arguments}, '{acknowledged}', '{relied}', NULL, {job}, {token})");
    script.extend([", ", STARTED_MS].into_iter().filter(|_| request.checks_server));
    let rows = connection.fetch_all(AssertSqlSafe(script)).await?;
    read(rows.last().ok_or(sqlx::Error::RowNotFound)?, request)
}

/// Returns the start of the call, with all that identifies the message.
fn arguments(request: &ClaimRequest<'_>) -> String {
    let (message, fingerprint) = (&request.messages[0], request.messages[0].remembered());
    let order_keys: Vec<_> = message.order_keys().map(literal::element).collect();
    let unit = request.units.and_then(|locks| units::lock_ids(request.consumer, locks).pop());
    let place = message.place.map_or_else(
        || [NULL; 6].join(", "),
        |place| {
            let tracked = &request.partitions[place.part].partition;
            let (topic, cluster) = (literal::text(&tracked.topic), literal::text(&tracked.cluster));
            let (topic_id, partition, incarnation) =
                (tracked.topic_id, tracked.partition, tracked.incarnation);
            format!("{topic}, {cluster}, '{topic_id}', '{partition}', '{incarnation}', '{}'", place.offset.0)
        },
    );
    format!(
        "SELECT {}({}, {}, {}, {}, {}, {}, {}, E'{{{}}}', {}, {place}",
        here("handstamp.claim_one"),
        literal::text(request.consumer),
        literal::text(request.definition),
        request.by_day,
        literal::bytes(message.key),
        literal::number(fingerprint.map(Fingerprint::primary)),
        literal::number(fingerprint.and_then(Fingerprint::distinct_canonical)),
        literal::number(fingerprint.and_then(|fingerprint| fingerprint.message_key.map(i64::from))),
        order_keys.join(","),
        literal::number(unit),
    )
}

fn read(row: &PgRow, request: &ClaimRequest<'_>) -> sqlx::Result<Option<(Claimed, Claim)>> {
    let Some(mut values) = row.try_get::<Option<Vec<String>>, _>(0)? else { return Ok(None) };
    let has_checked_job = values.len() == 7 && values.pop().is_some_and(|may_run| may_run == "true");
    let malformed = || sqlx::Error::Decode("`claim_one` returned an unexpected result".into());
    let [consumer, is_new, xid, isolation, lock_timeout, deadlock_timeout] =
        <[String; 6]>::try_from(values).map_err(|_| malformed())?;
    let claim = Claim {
        consumer: Some(ConsumerId(consumer.parse().map_err(|_| malformed())?)),
        found: vec![ClaimStatus { inserted: is_new == "true", ..ClaimStatus::default() }],
        ages: Vec::new(),
        answered: Vec::new(),
        rows: expected_rows(request),
        uses_snapshot: !isolation.starts_with("read"),
        has_entered_units: request.units.is_some(),
        has_checked_job,
        server_started_ms: request.checks_server.then(|| row.try_get(1)).transpose()?,
    };
    Ok(Some((
        Claimed { xid, lock_timeout, deadlock_timeout, started_ms: claim.server_started_ms, batch: None },
        claim,
    )))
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
