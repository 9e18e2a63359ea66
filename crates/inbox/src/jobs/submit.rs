//! Inserts jobs. Each function starts with a write, because SQLite may refuse one after a read.

use std::borrow::Cow;
use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::comparison::{self, Occasion, Submission};
use super::{ResubmissionRefused, Submitter, insert, unattended, wakeups};
use crate::db::{self, Dialect, Session, SqlxSession, Syntax, id_sequences};
use crate::failure::{Condition, Failure, FailureKind, describe};
use crate::waiting::{DIRECT_SOURCE, digest, key_hash, order_keys, tenants};
use handstamp_core::key::{Envelope, Key};
use handstamp_core::message::Message;
use handstamp_core::record::{EVENT_ID, NewEvent};

/// How often a job's insert is tried. Each can meet another submission of its id, which finishes before the next check.
const ATTEMPTS: usize = 20;

/// The columns of a job's row.
#[derive(Clone)]
pub(crate) struct NewJob {
    pub(super) id: String,
    /// The hash of its contents. It identifies the job unless [`Self::id_digest`] does.
    pub(super) digest: [u8; 32],
    pub(super) event_key: Vec<u8>,
    pub(super) payload: Vec<u8>,
    pub(super) headers: Vec<u8>,
    /// Its earlier failures.
    pub(super) attempts: i32,
    pub(super) key: Option<Vec<u8>>,
    pub(super) order_key: Option<[u8; 16]>,
    /// -1 without a key.
    pub(super) key_hash: i32,
    pub(super) tenant: Option<Vec<u8>>,
    /// Whether its id was generated for this submission, so that it cannot have a row yet.
    pub(super) has_fresh_id: bool,
    /// The name of its timer.
    pub(super) name: Option<String>,
}

impl NewJob {
    pub(crate) fn new(job: NewEvent, attempts: i32) -> sqlx::Result<Self> {
        Self::with_id(job, attempts, false)
    }

    pub(crate) fn with_id(job: NewEvent, attempts: i32, has_fresh_id: bool) -> sqlx::Result<Self> {
        let event_key = Key::text(&job.event_id).map_err(|error| sqlx::Error::Encode(error.into()))?.stored();
        let payload = job.payload.unwrap_or_default();
        let message = Message::builder().header(EVENT_ID, &job.event_id).payload(&payload).build();
        let mut job = Self {
            digest: digest(&message, Some(&event_key)),
            headers: [message.headers().as_encoded(), job.headers.as_encoded()].concat(),
            order_key: order_keys::of_message(
                DIRECT_SOURCE,
                job.key.as_deref().filter(|key| !key.is_empty()),
                None,
            ),
            key_hash: job.key.as_deref().map_or(-1, key_hash),
            tenant: tenants::of_job(&job.headers).map(<[u8]>::to_vec),
            key: job.key,
            event_key,
            payload,
            attempts,
            has_fresh_id,
            id: job.event_id,
            name: None,
        };
        let may_have_envelope = job.key.is_some() || job.headers.len() > message.headers().as_encoded().len();
        if !has_fresh_id
            && may_have_envelope
            && let Some(Envelope(envelope)) =
                Envelope::of(&comparison::message(&[], job.key.as_deref(), &job.headers))
        {
            job.digest = Sha256::digest([job.digest, envelope].as_flattened()).into();
        }
        Ok(job)
    }

    /// Gives it its timer's name, unless that is empty.
    pub(crate) fn named(self, name: &str) -> Self {
        Self { name: (!name.is_empty()).then(|| name.to_owned()), ..self }
    }

    pub(super) fn message(&self) -> Message {
        comparison::message(&self.payload, self.key.as_deref(), &self.headers)
    }

    /// Returns the digest of its row if its id was chosen, and identifies its consumer's jobs. The unique index on digests
    /// then decides between concurrent submissions.
    pub(super) fn id_digest(&self) -> [u8; 32] {
        Sha256::digest(&self.event_key).into()
    }

    /// Makes its row conflict with no other.
    fn make_unique(&mut self) {
        self.digest[16..].copy_from_slice(uuid::Uuid::now_v7().as_bytes());
        self.has_fresh_id = true;
    }

    fn size(&self) -> usize {
        self.payload.len() + self.headers.len() + self.key.as_ref().map_or(0, Vec::len)
    }
}

/// Each consumer's jobs, in the order of their submission.
#[derive(Default)]
pub(crate) struct NewJobs(BTreeMap<String, Vec<NewJob>>);

impl NewJobs {
    pub(crate) fn push(&mut self, consumer: String, job: NewJob) {
        self.0.entry(consumer).or_default().push(job);
    }

    /// Keeps this transaction from deadlocking with another that submits the same ids in another order.
    pub(crate) async fn reserve(&self, session: &mut dyn Session) -> sqlx::Result<()> {
        // SQLite has one writer.
        let Syntax::Postgres = session.syntax() else { return Ok(()) };
        for (consumer, jobs) in &self.0 {
            let mut digests: Vec<_> = jobs.iter().map(NewJob::id_digest).collect();
            digests.sort_unstable();
            for digests in digests.chunks(db::MAX_ROWS) {
                let values = [consumer.as_str().into(), digests.as_flattened().into()];
                session.fetch("SELECT * FROM handstamp.reserve_jobs($1, $2)", &values).await?;
            }
        }
        Ok(())
    }

    /// Inserts jobs without waiting long for a transaction that has submitted one of them. That job then gets a second row,
    /// and the inbox applies only one.
    pub(crate) async fn insert_promptly<DB: Dialect>(
        self,
        connection: &mut DB::Connection,
    ) -> sqlx::Result<()> {
        if self.0.is_empty() || self.try_insert::<DB>(connection).await? {
            return Ok(());
        }
        for (consumer, jobs) in self.0 {
            for job in jobs {
                let mut one = Self([(consumer.clone(), vec![job])].into());
                if !one.try_insert::<DB>(connection).await? {
                    one.0.values_mut().flatten().for_each(NewJob::make_unique);
                    one.submit(&mut SqlxSession::<DB>(connection), Submitter::Timer).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns `false`, and inserts nothing, if it meets a lock.
    async fn try_insert<DB: Dialect>(&self, connection: &mut DB::Connection) -> sqlx::Result<bool> {
        if let Syntax::Postgres = DB::SYNTAX {
            DB::run_script(connection, "SAVEPOINT jobs; SET LOCAL lock_timeout = '10ms'").await?;
        }
        match self.submit(&mut SqlxSession::<DB>(connection), Submitter::Timer).await {
            Err(error) if Condition::of(&error) == Some(Condition::LockTimeout) => {
                DB::run_script(connection, "ROLLBACK TO jobs").await.map(|()| false)
            }
            inserted => inserted.map(|()| true),
        }
    }

    /// Stores the jobs that are new. Returns the first refusal, or parks the refused jobs if the submitter cannot hear it.
    pub(crate) async fn submit(&self, session: &mut dyn Session, submitter: Submitter) -> sqlx::Result<()> {
        let mut first_refusal = None;
        let occasion = if submitter == Submitter::Timer { Occasion::Firing } else { Occasion::Submitting };
        for (consumer, jobs) in &self.0 {
            for jobs in db::chunks(jobs, NewJob::size) {
                for (job, refusal) in insert_all(session, consumer, jobs, occasion).await? {
                    if submitter.is_waiting() {
                        first_refusal.get_or_insert(refusal);
                    } else {
                        park_collision(session, consumer, job, &refusal).await?;
                    }
                }
            }
            if let Some(last) = jobs.last() {
                let by_handler = matches!(submitter, Submitter::Handler | Submitter::Recorded);
                wakeups::announce_jobs(
                    session.syntax(),
                    consumer,
                    [last.digest, last.id_digest()],
                    by_handler,
                );
            }
            unattended::check(session, consumer).await?;
        }
        first_refusal.map_or(Ok(()), |refusal| Err(refusal.into_error()))
    }
}

/// Returns whether a timer's job is new, and fails if it would be refused now.
pub(crate) async fn check_delayed(
    session: &mut dyn Session,
    consumer: &str,
    job: NewJob,
) -> sqlx::Result<bool> {
    match comparison::classify(session, consumer, &[job], Occasion::Scheduling).await?.pop() {
        Some(Submission::Refused(refusal)) => Err(refusal.into_error()),
        submission => Ok(submission == Some(Submission::New)),
    }
}

/// The same for the timers of `Effects`. Parks the refused jobs, and returns for each job whether it was.
pub(crate) async fn park_refused(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &[NewJob],
) -> sqlx::Result<Vec<bool>> {
    let mut are_parked = Vec::with_capacity(jobs.len());
    for (job, submission) in
        jobs.iter().zip(comparison::classify(session, consumer, jobs, Occasion::Scheduling).await?)
    {
        are_parked.push(matches!(submission, Submission::Refused(_)));
        if let Submission::Refused(refusal) = submission {
            park_collision(session, consumer, job, &refusal).await?;
        }
    }
    Ok(are_parked)
}

/// Returns the refused jobs.
async fn insert_all<'a>(
    session: &mut dyn Session,
    consumer: &str,
    jobs: &'a [NewJob],
    occasion: Occasion,
) -> sqlx::Result<Vec<(&'a NewJob, ResubmissionRefused)>> {
    let (mut new, mut refused) = (Vec::from_iter(jobs), Vec::new());
    // SQLite has no round trips to save.
    if matches!(session.syntax(), Syntax::Postgres) && jobs.len() > 1 {
        if jobs.iter().any(|job| !job.has_fresh_id) {
            new.clear();
            for (job, submission) in
                jobs.iter().zip(comparison::classify(session, consumer, jobs, occasion).await?)
            {
                match submission {
                    Submission::New => new.push(job),
                    Submission::Repeat(postponed) => insert::wake(session, postponed).await?,
                    Submission::Refused(refusal) => refused.push((job, refusal)),
                }
            }
        }
        if new.is_empty() || insert::insert_jobs(session, consumer, &new).await? {
            return Ok(refused);
        }
    }
    for job in new {
        refused.extend(insert_one(session, consumer, job, occasion).await?.map(|refusal| (job, refusal)));
    }
    Ok(refused)
}

async fn insert_one(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
    occasion: Occasion,
) -> sqlx::Result<Option<ResubmissionRefused>> {
    let checks_itself = job.has_fresh_id || matches!(session.syntax(), Syntax::Postgres);
    if checks_itself && insert::insert_job(session, consumer, job, !job.has_fresh_id).await? {
        return Ok(None);
    }
    let mut row = Cow::Borrowed(job);
    for attempt in 0..ATTEMPTS {
        match comparison::classify(session, consumer, std::slice::from_ref(job), occasion).await?.pop() {
            Some(Submission::Repeat(postponed)) => {
                return insert::wake(session, postponed).await.map(|()| None);
            }
            Some(Submission::Refused(refusal)) => return Ok(Some(refusal)),
            Some(Submission::New) | None => {}
        }
        if attempt > 0 {
            require_consumer(session, consumer).await?;
            if !insert::remove_closed_job(session, consumer, job)
                .await
                .map_err(|error| with_grant(job, error))?
            {
                id_sequences::repair_in(session).await?;
            }
        }
        // A row that is no copy of the job may hold its digest, such as a collision.
        if attempt == 2 {
            row.to_mut().make_unique();
        }
        if insert::insert_job(session, consumer, &row, false).await? {
            return Ok(None);
        }
    }
    Err(id_sequences::unwritten("dead_letters"))
}

/// Names the remedy if the role may insert jobs, but not compare one with the job that has its id.
fn with_grant(job: &NewJob, error: sqlx::Error) -> sqlx::Error {
    if job.has_fresh_id || Condition::of(&error) != Some(Condition::InsufficientPrivilege) {
        return error;
    }
    let text = format!(
        "a job with this id exists, and this role may not compare them; call the SQL function `submit` with a grant on \
         `submit_as_owner`, or give it a worker's grants from `handstamp migrate --print --role NAME`: {}",
        describe(&error)
    );
    sqlx::Error::Configuration(Failure::new(FailureKind::Configuration, text).into())
}

async fn park_collision(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewJob,
    refusal: &ResubmissionRefused,
) -> sqlx::Result<()> {
    let mut job = job.clone();
    job.make_unique();
    for _ in 0..ATTEMPTS {
        if let Some(letter) = insert::insert_collision(session, consumer, &job, &refusal.to_string()).await? {
            tracing::warn!(consumer, letter, "parked a collision: {refusal}");
            return Ok(());
        }
        id_sequences::repair_in(session).await?;
    }
    Err(id_sequences::unwritten("dead_letters"))
}

pub(crate) async fn require_consumer(session: &mut dyn Session, consumer: &str) -> sqlx::Result<()> {
    let names = session.fetch("SELECT name FROM handstamp.consumers ORDER BY name", &[]).await?;
    if names.iter().any(|name| name == consumer) {
        return Ok(());
    }
    let text = format!(
        "{}. To register it, {}",
        db::consumer::unknown(consumer, &names),
        unattended::remedy(consumer)
    );
    Err(sqlx::Error::Configuration(Failure::new(FailureKind::Configuration, text).into()))
}
