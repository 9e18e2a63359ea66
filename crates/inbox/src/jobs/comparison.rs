//! Compares a submission with what is stored under its id. `handstamp.is_new_job` does the same for SQL.

use serde::Deserialize;

use super::ResubmissionRefused;
use super::submit::NewJob;
use crate::db::{Session, Syntax, Value, expand};
use crate::waiting::job_copies::{COPIES_ON_SQLITE, JobKeys};
use handstamp_core::key::{Comparison, Envelope, KeySource, fingerprint};
use handstamp_core::message::{Headers, Message};
use handstamp_core::record::EVENT_ID;
use handstamp_flow::Fingerprint;

/// What a submission is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Submission {
    New,
    /// It adds nothing. It wakes this row, if its job is postponed.
    Repeat(Option<i64>),
    Refused(ResubmissionRefused),
}

/// The state of a job's copy. The first one that a job has decides.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
enum CopyState {
    /// It may have taken effect, has a failure job, or was stopped.
    Decided,
    Applied,
    Waiting,
    Postponed,
    Failed,
    Timer,
    Cancelled,
}

/// A row of `handstamp.find_jobs`, with its consumer's options. Its bytes are in hexadecimal.
#[derive(Deserialize)]
struct JobCopy {
    /// The position of its job, from 1.
    place: usize,
    state: CopyState,
    row_id: Option<i64>,
    name: Option<String>,
    payload: Option<String>,
    job_key: Option<String>,
    headers: Option<String>,
    fingerprint: Option<i64>,
    canonical: Option<i64>,
    on_reuse: Option<String>,
    volatile: Option<String>,
}

const FIND_ON_POSTGRES: &str = "
    SELECT json_build_array(place, state, row_id, j.name, encode(payload, 'hex'), encode(job_key, 'hex'),
                            encode(headers, 'hex'), fingerprint, canonical, on_reuse, volatile)::text
    FROM handstamp.find_jobs($1, ARRAY(SELECT jsonb_array_elements_text($2::text::jsonb)), $3) AS j
    LEFT JOIN handstamp.job_options ON consumer = (SELECT id FROM handstamp.consumers WHERE name = $1)
    WHERE CASE WHEN j.place IS NOT NULL THEN handstamp.await_standby($1) END";

const FIND_ON_SQLITE: &str = r#"
    -- :owner, :event_key, :inbox_key, :id, :digest, :is_keyed
    WITH rule AS (
        SELECT :is_keyed AND (on_reuse <> 'run') IS TRUE AS by_id, on_reuse, volatile
        FROM (SELECT 1) LEFT JOIN handstamp.job_options ON consumer = :owner
    ), job_rows AS (
        SELECT d.* FROM rule CROSS JOIN {job_rows :owner} AS d WHERE by_id OR :is_keyed AND on_reuse IS NULL
        UNION ALL
        SELECT d.* FROM rule CROSS JOIN handstamp.dead_letters d
        WHERE NOT by_id AND consumer = :owner AND source = 'apply' AND payload_digest = :digest AND "offset" IS NULL
    ), copies (state, row_id, name, payload, job_key, headers, fingerprint, canonical) AS (
        SELECT CASE WHEN failure_job IS NOT NULL AND replay_at IS NULL THEN 'decided'
                    WHEN outcome <> 'dropped' THEN NULL
                    WHEN replay_at IS NOT NULL THEN iif(taken + attempts = 0 AND replay_at > {now}, 'postponed', 'waiting')
                    WHEN closed_at < {now} - (SELECT window_seconds FROM handstamp.sweeps WHERE consumer = :owner) THEN NULL
                    WHEN outcome = 'dropped' THEN 'cancelled'
                    WHEN reason IN ('unknown', 'transaction_ended_by_handler') OR replay_error = 'stopped by an operator'
                        THEN 'decided'
                    WHEN failed_build IS NOT NULL AND parked_at > {now + -604800} THEN 'waiting'
                    WHEN reason IN ('blocked', 'early') THEN 'waiting' ELSE 'failed' END,
               id, timer_name, payload, message_key, headers, NULL, NULL FROM job_rows
        UNION ALL
        SELECT 'timer', NULL, name, payload, message_key, headers, NULL, NULL FROM rule CROSS JOIN {job_timers} WHERE by_id
        UNION ALL
        SELECT 'applied', NULL, NULL, NULL, NULL, NULL, fingerprint, canonical FROM rule CROSS JOIN handstamp.inbox
        WHERE by_id AND consumer = :owner AND key = :inbox_key
    )
    SELECT json_array(1, state, row_id, name, iif(payload IS NULL, NULL, hex(payload)), iif(job_key IS NULL, NULL, hex(job_key)),
                      hex(headers), fingerprint, canonical, on_reuse, volatile)
    FROM copies, rule WHERE state IS NOT NULL"#;

/// When a job is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Submitting,
    /// Its timer is being set, and replaces whatever waits under its name.
    Scheduling,
    /// Its timer fires. A cancellation deletes an id's timers, so this one is newer than any.
    Firing,
}

/// Classifies each of these jobs.
pub(super) async fn classify(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &[NewJob],
    occasion: Occasion,
) -> sqlx::Result<Vec<Submission>> {
    let mut copies: Vec<Vec<JobCopy>> = jobs.iter().map(|_| Vec::new()).collect();
    for copy in find(session, consumer, jobs).await? {
        let index = copy.place - 1;
        let counts = match occasion {
            Occasion::Submitting => true,
            Occasion::Scheduling => {
                !(copy.name.is_some() && copy.name == jobs[index].name && copy.state.may_run())
            }
            Occasion::Firing => !matches!(copy.state, CopyState::Cancelled | CopyState::Timer),
        };
        // Until a worker has declared the handler's options, other contents make another job.
        let is_copy = copy.on_reuse.is_some() || copy.equals(&jobs[index].message());
        copies[index].extend((counts && is_copy).then_some(copy));
    }
    Ok(jobs.iter().zip(copies).map(|(job, copies)| compare(job, &copies)).collect())
}

/// Returns the row that `retry_job` may run again.
pub(super) async fn ended_row(
    session: &mut dyn Session,
    consumer: &str,
    job: NewJob,
) -> sqlx::Result<Option<i64>> {
    let copies = find(session, consumer, &[job]).await?;
    let have_ended = copies.iter().all(|copy| matches!(copy.state, CopyState::Failed | CopyState::Cancelled));
    let last = copies.iter().max_by_key(|copy| (copy.state == CopyState::Failed, copy.row_id));
    Ok(last.filter(|_| have_ended).and_then(|copy| copy.row_id))
}

async fn find(session: &mut dyn Session, consumer: &str, jobs: &[NewJob]) -> sqlx::Result<Vec<JobCopy>> {
    let decode =
        |text: &String| serde_json::from_str(text).map_err(|error| sqlx::Error::Decode(error.into()));
    if let Syntax::Postgres = session.syntax() {
        let ids = serde_json::json!(jobs.iter().map(|job| job.id.as_str()).collect::<Vec<_>>()).to_string();
        let digests: Vec<_> = jobs.iter().flat_map(|job| job.digest).collect();
        let values = [consumer.into(), ids.as_str().into(), digests[..].into()];
        return session.fetch(FIND_ON_POSTGRES, &values).await?.iter().map(decode).collect();
    }
    // Takes the write lock, which SQLite may refuse after a read.
    let owner = "UPDATE handstamp.consumers SET id = id WHERE false RETURNING ''";
    session.fetch(owner, &[]).await?;
    let mut copies = Vec::new();
    for (place, job) in (1..).zip(jobs) {
        let Some((keys, is_keyed)) = JobKeys::read_any(session, consumer, &job.id).await? else { break };
        let values = [&keys.values()[..], &[job.digest[..].into(), Value::Integer(is_keyed.into())]].concat();
        for text in &session.fetch(expand!(FIND_ON_SQLITE, COPIES_ON_SQLITE), &values).await? {
            copies.push(JobCopy { place, ..decode(text)? });
        }
    }
    Ok(copies)
}

fn compare(job: &NewJob, copies: &[JobCopy]) -> Submission {
    let Some(state) = copies.iter().map(|copy| copy.state).min() else { return Submission::New };
    let mut copies = copies.iter().filter(|copy| copy.state == state).peekable();
    let (row, refuses) = copies.peek().map_or((0, true), |first| {
        (first.row_id.unwrap_or_default(), first.on_reuse.as_deref() == Some("refuse"))
    });
    match state {
        CopyState::Decided => return Submission::Refused(ResubmissionRefused::decided(row)),
        CopyState::Failed | CopyState::Cancelled => {
            return Submission::Refused(ResubmissionRefused::ended(row));
        }
        CopyState::Applied | CopyState::Waiting | CopyState::Postponed | CopyState::Timer => {}
    }
    let message = job.message();
    match copies.find(|copy| copy.equals(&message)) {
        // The job runs at the earlier time, and the inbox skips the other copy.
        Some(_) if state == CopyState::Timer => Submission::New,
        Some(copy) => Submission::Repeat(copy.row_id.filter(|_| state == CopyState::Postponed)),
        None if refuses => Submission::Refused(ResubmissionRefused::reused()),
        None => Submission::Repeat(None),
    }
}

impl CopyState {
    fn may_run(self) -> bool {
        matches!(self, Self::Waiting | Self::Postponed | Self::Timer)
    }
}

impl JobCopy {
    fn equals(&self, job: &Message) -> bool {
        let volatile: Vec<String> =
            self.volatile.as_deref().and_then(|list| serde_json::from_str(list).ok()).unwrap_or_default();
        let volatile: Vec<_> = volatile.iter().map(String::as_str).collect();
        let comparison = Comparison { volatile: &volatile, ..Comparison::of(&KeySource::Header(EVENT_ID)) };
        let fingerprint = |job: &Message| fingerprint(comparison, job);
        let (own, envelope) = (fingerprint(job), Envelope::of(job));
        if self.state == CopyState::Applied {
            let Some(stored) = self.fingerprint else { return true };
            // A key that 0.1 or a broker's message stored has no envelope.
            return [own.raw, own.canonical, own.primary()].contains(&stored)
                || envelope.map_or_else(
                    || !own.collides_with(Fingerprint::new(stored, self.canonical)),
                    |envelope| envelope.seal(own).primary() == stored,
                );
        }
        let bytes = |hex: &Option<String>| hex::decode(hex.as_ref()?).ok();
        let Some(payload) = bytes(&self.payload) else { return true };
        let other =
            message(&payload, bytes(&self.job_key).as_deref(), &bytes(&self.headers).unwrap_or_default());
        !own.collides_with(fingerprint(&other)) && envelope == Envelope::of(&other)
    }
}

/// Rebuilds a job from its columns.
pub(super) fn message(payload: &[u8], key: Option<&[u8]>, headers: &[u8]) -> Message {
    let headers = Headers::from_encoded(headers.to_vec().into());
    let message = Message::builder().payload(payload);
    let message = if let Some(key) = key { message.key(key) } else { message };
    headers.iter().fold(message, |all, (name, value)| all.header(name, value.unwrap_or_default())).build()
}
