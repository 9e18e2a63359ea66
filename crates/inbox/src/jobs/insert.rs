//! A job gets a row, in a transaction that the application may own.

use super::submit::NewJob;
use crate::db::{Session, Syntax, Value, expand};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT, order_keys, tenants};

/// Inserts a job, unless its consumer is unknown or a row has its digest. With `checks_id`, which needs PostgreSQL, any copy
/// counts too.
pub(crate) async fn insert_job(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
    checks_id: bool,
) -> sqlx::Result<bool> {
    const INSERT: &str = "
        -- :consumer, :source, :digest, :event_key, :payload, :headers, :attempts, :unit, :key, :order_key,
        -- :key_hash, :name, :tenant, :tenant_turn, :id_digest, :id
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn, timer_name, tenant)
        SELECT id, :source, {digest}, :event_key, :payload, :headers, :attempts, :unit, 'stored', '', {statement_time},
               :key, CASE WHEN orders_jobs THEN :order_key END,
               coalesce(CASE WHEN has_tenants THEN nullif(:tenant_turn, -1) END,
                        CASE WHEN NOT orders_jobs THEN nullif(:key_hash, -1) END),
               :name, CASE WHEN has_tenants THEN :tenant END
        FROM handstamp.consumers c WHERE name = :consumer {if_new}
        ON CONFLICT DO NOTHING RETURNING ''";
    const IF_NEW: &str =
        "AND NOT EXISTS (SELECT FROM handstamp.find_jobs(:consumer, ARRAY[:id::text], :digest))";
    const BY_ID: &str =
        "CASE WHEN handstamp.has_job_ids(id, key_definition) THEN :id_digest::bytea ELSE :digest END";
    let (insert, parameters) = match session.syntax() {
        Syntax::Postgres if checks_id => (expand!(INSERT, &[("if_new", IF_NEW), ("digest", BY_ID)]), 16),
        Syntax::Postgres if !job.has_fresh_id => (expand!(INSERT, &[("if_new", ""), ("digest", BY_ID)]), 15),
        Syntax::Postgres | Syntax::Sqlite => (expand!(INSERT, &[("if_new", ""), ("digest", ":digest")]), 14),
    };
    let id_digest = job.id_digest();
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
        Value::Text(job.name.as_deref()),
        Value::Bytes(job.tenant.as_deref()),
        Value::Integer(job.tenant.as_deref().map_or(-1, tenants::turn).into()),
        id_digest[..].into(),
        job.id.as_str().into(),
    ];
    session.has_rows(insert, &values[..parameters]).await
}

/// Inserts a refused job as a dead letter, and returns its id.
pub(super) async fn insert_collision(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
    error: &str,
) -> sqlx::Result<Option<String>> {
    const INSERT: &str = "
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, message_key, error, attempts, unit, reason, was_stored)
        SELECT id, 'apply', $2, $3, $4, $5, $6, $7, 0, -1, 'collision', true FROM handstamp.consumers WHERE name = $1
        ON CONFLICT DO NOTHING RETURNING CAST(id AS TEXT)";
    let values = [
        consumer.into(),
        job.digest[..].into(),
        job.event_key[..].into(),
        job.payload[..].into(),
        job.headers[..].into(),
        Value::Bytes(job.key.as_deref()),
        error.into(),
    ];
    Ok(session.fetch(INSERT, &values).await?.pop())
}

/// Inserts jobs with one statement, on PostgreSQL. Returns `false`, and inserts none, if one of them meets a row.
///
/// Not every library can bind an array. So the jobs' bytes are one parameter, and their lengths are the texts of arrays.
pub(crate) async fn insert_jobs(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &[&NewJob],
) -> sqlx::Result<bool> {
    const INSERT: &str = "
        -- :consumer, :source, :unit, :bytes, :starts, :event_keys, :payloads, :headers, :keys, :order_keys,
        -- :key_hashes, :attempts, :jobs, :names, :chosen, :tenants, :tenant_turns
        WITH c AS MATERIALIZED (
            SELECT id, orders_jobs, has_tenants, handstamp.has_job_ids(id, key_definition) AS has_job_ids
            FROM handstamp.consumers WHERE name = :consumer
        ), inserted AS (
            INSERT INTO handstamp.dead_letters
                (consumer, source, unit, reason, error, replay_at, attempts,
                 payload_digest, event_key, payload, headers, message_key, order_key, turn, timer_name, tenant)
            SELECT c.id, :source, :unit, 'stored', '', {statement_time}, j.attempts,
                   CASE WHEN c.has_job_ids AND j.is_chosen THEN sha256(substr(:bytes, j.start + 32, j.event_key))
                        ELSE substr(:bytes, j.start, 32) END,
                   substr(:bytes, j.start + 32, j.event_key),
                   substr(:bytes, j.start + 32 + j.event_key, j.payload),
                   substr(:bytes, j.start + 32 + j.event_key + j.payload, j.headers),
                   substr(:bytes, j.start + 32 + j.event_key + j.payload + j.headers, j.key),
                   CASE WHEN c.orders_jobs
                        THEN substr(:bytes, j.start + 32 + j.event_key + j.payload + j.headers + j.key, j.order_key) END,
                   coalesce(CASE WHEN c.has_tenants THEN j.tenant_turn END, CASE WHEN NOT c.orders_jobs THEN nullif(j.turn, -1) END),
                   j.name, CASE WHEN c.has_tenants THEN decode(j.tenant, 'hex') END
            FROM c,
                 unnest(:starts::text::int4[], :event_keys::text::int4[], :payloads::text::int4[], :headers::text::int4[],
                        :keys::text::int4[], :order_keys::text::int4[], :key_hashes::text::int4[], :attempts::text::int4[],
                        ARRAY(SELECT jsonb_array_elements_text(:names::text::jsonb)), :chosen::text::bool[],
                        :tenants::text::text[], :tenant_turns::text::int4[])
                     WITH ORDINALITY AS j (start, event_key, payload, headers, key, order_key, turn, attempts, name, is_chosen,
                                           tenant, tenant_turn, place)
            ORDER BY j.place
            ON CONFLICT {target} DO NOTHING RETURNING id
        )
        SELECT CASE WHEN count(*) = :jobs THEN '' ELSE coalesce(array_agg(id), '{}')::text END FROM inserted";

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
    let insert = if jobs.iter().all(|job| job.has_fresh_id) {
        // Saves a lookup of each digest. A row's id can still conflict, if the sequence lags.
        expand!(INSERT, &[("target", "(id)")])
    } else {
        expand!(INSERT, &[("target", "")])
    };
    // `unnest` fills a shorter array with nulls.
    let end = jobs.iter().rposition(|job| job.name.is_some()).map_or(0, |last| last + 1);
    let names = serde_json::json!(jobs[..end].iter().map(|job| &job.name).collect::<Vec<_>>()).to_string();
    let chosen = array(&jobs.iter().map(|job| i64::from(!job.has_fresh_id)).collect::<Vec<_>>());
    let end = jobs.iter().rposition(|job| job.tenant.is_some()).map_or(0, |last| last + 1);
    let of_jobs = || jobs[..end].iter().map(|job| job.tenant.as_deref());
    let tenants = array(&of_jobs().map(|tenant| tenant.map(hex::encode)).collect::<Vec<_>>());
    let turns = array(&of_jobs().map(|tenant| tenant.map(tenants::turn)).collect::<Vec<_>>());
    let mut values =
        vec![consumer.into(), DIRECT_SOURCE.into(), Value::Integer(NO_UNIT.into()), bytes[..].into()];
    values.extend(columns.iter().map(|column| Value::from(column.as_str())));
    values.push(Value::Integer(i64::try_from(jobs.len()).unwrap_or(i64::MAX)));
    values.extend([&names, &chosen, &tenants, &turns].map(|text| Value::from(text.as_str())));
    let ids = session.fetch(insert, &values).await?.concat();
    if ids.is_empty() {
        return Ok(true);
    }
    // Ids give the order, so a job that replaces a closed row must be inserted before its successors.
    let undo = "DELETE FROM handstamp.dead_letters WHERE id = ANY ($1::text::int8[]) RETURNING ''";
    session.fetch(undo, &[ids.as_str().into()]).await.map(|_| false)
}

/// Formats an array of numbers, which may be hexadecimal, as PostgreSQL reads it.
fn array(numbers: &[impl serde::Serialize]) -> String {
    serde_json::json!(numbers).to_string().replace('[', "{").replace(']', "}")
}

/// Deletes a closed row that has one of a job's digests.
pub(super) async fn remove_closed_job(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
) -> sqlx::Result<bool> {
    const REMOVE_CLOSED: &str = r#"
        DELETE FROM handstamp.dead_letters
        WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1) AND source = 'apply' AND payload_digest IN ($2, $3)
          AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL RETURNING ''"#;
    session
        .has_rows(REMOVE_CLOSED, &[consumer.into(), job.digest[..].into(), job.id_digest()[..].into()])
        .await
}

/// Makes a postponed job due.
pub(super) async fn wake(session: &mut dyn Session, row: Option<i64>) -> sqlx::Result<()> {
    let Some(row) = row else { return Ok(()) };
    let wake = match session.syntax() {
        Syntax::Postgres => "SELECT * FROM handstamp.wake_job($1)",
        Syntax::Sqlite => "UPDATE handstamp.dead_letters SET replay_at = {now} WHERE id = $1 RETURNING ''",
    };
    session.fetch(wake, &[Value::Integer(row)]).await.map(drop)
}

/// Makes a job that has failed or was cancelled due, on SQLite. Returns `false` if its contents were erased.
pub(super) async fn reopen(session: &mut dyn Session, row: i64) -> sqlx::Result<bool> {
    const REOPEN: &str = "
        UPDATE handstamp.dead_letters
        SET reason = 'stored', replay_at = {now}, attempts = 0, replays = 0, taken = 0, replay_error = NULL,
            retrying_since = NULL, gained_order_key = gained_order_key OR closed_at IS NOT NULL, closed_at = NULL, outcome = NULL,
            failed_build = NULL
        WHERE id = $1 AND erased_at IS NULL RETURNING hex(message_key)";
    // A job that failed for good has given up its place in its key's order.
    const ORDER: &str = "
        UPDATE handstamp.dead_letters SET order_key = $2, gained_order_key = true
        WHERE id = $1 AND order_key IS NULL AND (SELECT orders_jobs FROM handstamp.consumers WHERE id = consumer) RETURNING ''";
    let Some(key) = session.fetch(REOPEN, &[Value::Integer(row)]).await?.pop() else { return Ok(false) };
    let key = hex::decode(key).map_err(|error| sqlx::Error::Decode(error.into()))?;
    if let Some(order_key) = order_keys::of_message(DIRECT_SOURCE, (!key.is_empty()).then_some(&key), None) {
        session.fetch(ORDER, &[Value::Integer(row), order_key[..].into()]).await?;
    }
    Ok(true)
}
