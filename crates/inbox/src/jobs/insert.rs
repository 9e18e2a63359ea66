//! A job gets a row, in a transaction that the application may own.

use std::collections::BTreeSet;

use super::submit::NewJob;
use crate::db::{Fragments, Session, Syntax, Value, expand};
use crate::waiting::job_copies::{COPIES_ON_SQLITE, KEYED_BY_ID};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT};

/// Inserts a job, unless its consumer is unknown or it has a row. With `checks_id`, a row with another payload counts too.
pub(crate) async fn insert_job(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
    checks_id: bool,
) -> sqlx::Result<bool> {
    const INSERT: &str = "
        -- :consumer, :source, :digest, :event_key, :payload, :headers, :attempts, :unit, :key, :order_key,
        -- :key_hash
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn)
        SELECT id, :source, :digest, :event_key, :payload, :headers, :attempts, :unit, 'stored', '', {statement_time},
               :key, CASE WHEN orders_jobs THEN :order_key END, CASE WHEN NOT orders_jobs THEN nullif(:key_hash, -1) END
        FROM handstamp.consumers c WHERE name = :consumer {if_new}
        ON CONFLICT DO NOTHING RETURNING ''";
    const IF_NEW: &str = "AND NOT handstamp.has_other_copy(id, key_definition, :event_key, :digest)";
    const IF_NEW_ON_SQLITE: &str = "AND NOT EXISTS (SELECT 1 FROM {job_rows c.id})";
    let insert = match session.syntax() {
        _ if !checks_id => expand!(INSERT, &[("if_new", "")]),
        Syntax::Postgres => expand!(INSERT, &[("if_new", IF_NEW)]),
        Syntax::Sqlite => expand!(INSERT, &[("if_new", IF_NEW_ON_SQLITE)], COPIES_ON_SQLITE),
    };
    let values = [
        consumer.into(),
        DIRECT_SOURCE.into(),
        job.digest[..].into(),
        job.event_key[..].into(),
        job.payload[..].into(),
        job.headers[..].into(),
        Value::Integer(job.attempts.into()),
        Value::Integer(NO_UNIT.into()),
        Value::Bytes(job.key.as_deref()),
        Value::Bytes(job.order_key.as_ref().map(<[u8; 16]>::as_slice)),
        Value::Integer(job.key_hash.into()),
    ];
    session.has_rows(insert, &values).await
}

/// Inserts jobs with one statement, on PostgreSQL. Answers as [`resubmit`] does, and inserts none with `None`.
///
/// Not every library can bind an array. So the jobs' bytes are one parameter, and their lengths are the texts of arrays.
pub(crate) async fn insert_jobs(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &[NewJob],
) -> sqlx::Result<Option<Vec<String>>> {
    const INSERT: &str = "
        -- :consumer, :source, :unit, :bytes, :starts, :event_keys, :payloads, :headers, :keys, :order_keys,
        -- :key_hashes, :attempts, :distinct_jobs
        WITH inserted AS (
            INSERT INTO handstamp.dead_letters
                (consumer, source, unit, reason, error, replay_at, attempts,
                 payload_digest, event_key, payload, headers, message_key, order_key, turn)
            SELECT c.id, :source, :unit, 'stored', '', {statement_time}, j.attempts,
                   substr(:bytes, j.start, 32), substr(:bytes, j.start + 32, j.event_key),
                   substr(:bytes, j.start + 32 + j.event_key, j.payload),
                   substr(:bytes, j.start + 32 + j.event_key + j.payload, j.headers),
                   substr(:bytes, j.start + 32 + j.event_key + j.payload + j.headers, j.key),
                   CASE WHEN c.orders_jobs
                        THEN substr(:bytes, j.start + 32 + j.event_key + j.payload + j.headers + j.key, j.order_key) END,
                   CASE WHEN NOT c.orders_jobs THEN nullif(j.turn, -1) END
            FROM handstamp.consumers c,
                 unnest(:starts::text::int4[], :event_keys::text::int4[], :payloads::text::int4[], :headers::text::int4[],
                        :keys::text::int4[], :order_keys::text::int4[], :key_hashes::text::int4[], :attempts::text::int4[])
                     WITH ORDINALITY AS j (start, event_key, payload, headers, key, order_key, turn, attempts, place)
            WHERE c.name = :consumer {if_new} ORDER BY j.place
            ON CONFLICT {target} DO NOTHING RETURNING id
        )
        SELECT CASE WHEN count(*) = :distinct_jobs THEN '' ELSE coalesce(array_agg(id), '{}')::text END FROM inserted";
    const IF_ALL_NEW: &str = "
        AND NOT (SELECT handstamp.has_other_copies(id, key_definition, job_keys, digests)
                 FROM handstamp.consumers,
                      (SELECT array_agg(substr(:bytes, start + 32, size)) AS job_keys, array_agg(substr(:bytes, start, 32)) AS digests
                       FROM unnest(:starts::text::int4[], :event_keys::text::int4[]) AS j (start, size)) AS jobs
                 WHERE name = :consumer)";

    let (mut bytes, mut columns) = (Vec::new(), <[Vec<Option<i64>>; 8]>::default());
    for job in jobs {
        let length = |bytes: &[u8]| i64::try_from(bytes.len()).ok();
        let order_key = job.order_key.as_ref().map(<[u8; 16]>::as_slice);
        let parts = [
            Some(&job.event_key[..]),
            Some(&job.payload[..]),
            Some(&job.headers[..]),
            job.key.as_deref(),
            order_key,
        ];
        let numbers =
            [length(&bytes).map(|length| length + 1)].into_iter().chain(parts.map(|part| length(part?)));
        for (column, number) in columns
            .iter_mut()
            .zip(numbers.chain([job.key_hash, job.attempts].map(|number| Some(number.into()))))
        {
            column.push(number);
        }
        bytes.extend_from_slice(&job.digest);
        parts.into_iter().flatten().for_each(|part| bytes.extend_from_slice(part));
    }
    let columns = columns.map(|column| array(&column));
    let digests = || jobs.iter().map(|job| job.digest).collect::<BTreeSet<_>>();
    let (insert, distinct_jobs) = if jobs.iter().all(|job| job.has_fresh_id) {
        // Saves a lookup of each digest. A row's id can still conflict, if the sequence lags.
        (expand!(INSERT, &[("target", "(id)"), ("if_new", "")]), jobs.len())
    } else {
        (expand!(INSERT, &[("target", ""), ("if_new", IF_ALL_NEW)]), digests().len())
    };
    let mut values =
        vec![consumer.into(), DIRECT_SOURCE.into(), Value::Integer(NO_UNIT.into()), bytes[..].into()];
    values.extend(columns.iter().map(|column| Value::from(column.as_str())));
    values.push(Value::Integer(i64::try_from(distinct_jobs).unwrap_or(i64::MAX)));
    let ids = session.fetch(insert, &values).await?.concat();
    if ids.is_empty() {
        return Ok(Some(Vec::new()));
    }
    if let in_doubt @ Some(_) = resubmit(session, consumer, &Vec::from_iter(digests()).concat()).await? {
        return Ok(in_doubt);
    }
    // Ids give the order, so a job that replaces a closed row must be inserted before its successors.
    let undo = "DELETE FROM handstamp.dead_letters WHERE id = ANY ($1::text::int8[]) RETURNING ''";
    session.fetch(undo, &[ids.as_str().into()]).await.map(|_| None)
}

/// Formats an array as PostgreSQL reads it.
fn array(numbers: &[Option<i64>]) -> String {
    serde_json::json!(numbers).to_string().replace('[', "{").replace(']', "}")
}

/// Deletes a job's row if it is closed. The values are its consumer, source and digest.
pub(crate) async fn remove_closed_job(session: &mut dyn Session, values: &[Value<'_>]) -> sqlx::Result<bool> {
    const REMOVE_CLOSED: &str = r#"
        DELETE FROM handstamp.dead_letters
        WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1) AND source = $2 AND payload_digest = $3
          AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL RETURNING ''"#;
    session.has_rows(REMOVE_CLOSED, values).await
}

/// Gives this payload to a failed job with the same id, for [`resubmit`] to run, and deletes the id's cancelled rows. Changes
/// nothing if it returns the ids of rows that forbid the submission.
pub(super) async fn replace(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
) -> sqlx::Result<Vec<String>> {
    const OWNER: Fragments = &[
        ("copies", "{job_rows (SELECT id FROM keyed)}"),
        (
            "with_owner",
            "WITH keyed AS (SELECT id FROM handstamp.consumers WHERE name = :consumer AND {is_keyed_by_id})",
        ),
    ];
    const REFUSING: &str = "
        -- :consumer, :event_key
        {with_owner} SELECT CAST(id AS TEXT) FROM {copies}
        WHERE failure_job IS NOT NULL OR closed_at IS NULL AND replay_at IS NULL AND (
            reason IN ('unknown', 'transaction_ended_by_handler') OR replay_error = 'stopped by an operator')";
    const REMOVE_CANCELLED: &str = "
        -- :consumer, :event_key
        {with_owner} DELETE FROM handstamp.dead_letters WHERE id IN (SELECT id FROM {copies} WHERE outcome = 'dropped')";
    const REPLACE: &str = "
        -- :consumer, :event_key, :digest, :payload
        {with_owner} UPDATE OR IGNORE handstamp.dead_letters SET payload = :payload, payload_digest = :digest
        WHERE id = (SELECT min(id) FROM {copies}
                    WHERE closed_at IS NULL AND replay_at IS NULL AND reason NOT IN ('early', 'blocked'))";
    let values: [Value<'_>; 4] =
        [consumer.into(), job.event_key[..].into(), job.digest[..].into(), job.payload[..].into()];
    if let Syntax::Postgres = session.syntax() {
        return session.fetch("SELECT * FROM handstamp.replace_job($1, $2, $3, $4)", &values).await;
    }
    let refusing =
        session.fetch(expand!(REFUSING, OWNER, KEYED_BY_ID, COPIES_ON_SQLITE), &values[..2]).await?;
    if refusing.is_empty() {
        session.fetch(expand!(REMOVE_CANCELLED, OWNER, KEYED_BY_ID, COPIES_ON_SQLITE), &values[..2]).await?;
        session.fetch(expand!(REPLACE, OWNER, KEYED_BY_ID, COPIES_ON_SQLITE), &values).await?;
    }
    Ok(refusing)
}

/// Runs the jobs with these digests again if they have failed or were postponed. Returns the ids of those that it leaves to an
/// operator, or `None` unless each digest has an open row. On SQLite, there is only one.
pub(super) async fn resubmit(
    session: &mut dyn Session,
    consumer: &str,
    digests: &[u8],
) -> sqlx::Result<Option<Vec<String>>> {
    const JOB: Fragments = &[
        (
            "is_open_job",
            r#"consumer = (SELECT id FROM handstamp.consumers WHERE name = $1) AND source = 'apply' AND payload_digest = $2
           AND "offset" IS NULL AND closed_at IS NULL"#,
        ),
        (
            "needs_operator",
            "replay_at IS NULL AND (
            reason IN ('unknown', 'transaction_ended_by_handler') OR replay_error IS NOT DISTINCT FROM 'stopped by an operator'
            OR failure_job IS NOT NULL
            OR (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0))",
        ),
    ];
    let values = [consumer.into(), digests.into()];
    // An empty text says that all are open.
    let mut open = match session.syntax() {
        Syntax::Postgres => {
            let both = "SELECT * FROM handstamp.resubmit_jobs($1, $2) UNION ALL SELECT * FROM handstamp.find_open($1, 'apply', $2)";
            session.fetch(both, &values).await?
        }
        Syntax::Sqlite => {
            let update = expand!(
                "UPDATE handstamp.dead_letters
                 SET replay_at = {now}, reason = 'stored', attempts = 0, taken = 0, replay_error = NULL, retrying_since = NULL
                 WHERE {is_open_job} AND (replay_at IS NULL OR taken + attempts = 0 AND replay_at > {now})
                   AND reason NOT IN ('collision', 'early', 'blocked') AND NOT ({needs_operator})",
                JOB
            );
            session.fetch(update, &values).await?;
            let find = expand!(
                "SELECT CAST(id AS TEXT) FROM handstamp.dead_letters WHERE {is_open_job} AND {needs_operator}
                 UNION ALL SELECT '' FROM handstamp.dead_letters WHERE {is_open_job}",
                JOB
            );
            session.fetch(find, &values).await?
        }
    };
    let are_open = open.extract_if(.., |id| id.is_empty()).count() > 0;
    Ok(are_open.then_some(open))
}
