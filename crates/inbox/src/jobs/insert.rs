//! A job gets a row, in a transaction that the application may own.

use std::collections::BTreeSet;

use super::submit::{NewJob, are_open};
use crate::db::{Session, Value};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT};

/// Inserts a job, unless its consumer is unknown or it has a row.
pub(crate) async fn insert_job(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
) -> sqlx::Result<bool> {
    const INSERT: &str = "
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn)
        SELECT id, $2, $3, $4, $5, $6, $7, $8, 'stored', '', {statement_time},
               $9, CASE WHEN orders_jobs THEN $10 END, CASE WHEN NOT orders_jobs THEN nullif($11, -1) END
        FROM handstamp.consumers WHERE name = $1
        ON CONFLICT DO NOTHING RETURNING ''";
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
    session.has_rows(INSERT, &values).await
}

/// Inserts jobs with one statement, on PostgreSQL. Returns `false`, and inserts none, unless each then has an open row.
///
/// Not every library can bind an array. So the jobs' bytes are one parameter, and their lengths are the texts of arrays.
pub(crate) async fn insert_jobs(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &[NewJob],
) -> sqlx::Result<bool> {
    const INSERT: &str = "
        WITH inserted AS (
            INSERT INTO handstamp.dead_letters
                (consumer, source, unit, reason, error, replay_at, attempts,
                 payload_digest, event_key, payload, headers, message_key, order_key, turn)
            SELECT c.id, $2, $3, 'stored', '', {statement_time}, j.attempts,
                   substr($4, j.start, 32), substr($4, j.start + 32, j.event_key),
                   substr($4, j.start + 32 + j.event_key, j.payload),
                   substr($4, j.start + 32 + j.event_key + j.payload, j.headers),
                   substr($4, j.start + 32 + j.event_key + j.payload + j.headers, j.key),
                   CASE WHEN c.orders_jobs
                        THEN substr($4, j.start + 32 + j.event_key + j.payload + j.headers + j.key, j.order_key) END,
                   CASE WHEN NOT c.orders_jobs THEN nullif(j.turn, -1) END
            FROM handstamp.consumers c,
                 unnest($5::text::int4[], $6::text::int4[], $7::text::int4[], $8::text::int4[], $9::text::int4[],
                        $10::text::int4[], $11::text::int4[], $12::text::int4[])
                     WITH ORDINALITY AS j (start, event_key, payload, headers, key, order_key, turn, attempts, place)
            WHERE c.name = $1 ORDER BY j.place
            ON CONFLICT DO NOTHING RETURNING id
        )
        SELECT CASE WHEN count(*) = $13 THEN '' ELSE coalesce(array_agg(id), '{}')::text END FROM inserted";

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
    let digests: BTreeSet<_> = jobs.iter().map(|job| job.digest).collect();
    let mut values =
        vec![consumer.into(), DIRECT_SOURCE.into(), Value::Integer(NO_UNIT.into()), bytes[..].into()];
    values.extend(columns.iter().map(|column| Value::from(column.as_str())));
    values.push(Value::Integer(i64::try_from(digests.len()).unwrap_or(i64::MAX)));
    let ids = session.fetch(INSERT, &values).await?.concat();
    if ids.is_empty() {
        return Ok(true);
    }
    let digests = Vec::from_iter(digests).concat();
    if are_open(session, consumer, &digests).await? {
        return Ok(true);
    }
    // Ids give the order, so a job that replaces a closed row must be inserted before its successors.
    let undo = "DELETE FROM handstamp.dead_letters WHERE id = ANY ($1::text::int8[]) RETURNING ''";
    session.fetch(undo, &[ids.as_str().into()]).await.map(|_| false)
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
          AND "offset" IS NULL AND closed_at IS NOT NULL RETURNING ''"#;
    session.has_rows(REMOVE_CLOSED, values).await
}
