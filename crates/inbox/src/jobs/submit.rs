//! Inserts jobs. Each function starts with a write, because SQLite may refuse one after a read.

use std::collections::BTreeMap;

use super::{Submitter, insert, unattended, wakeups};
use crate::db::{self, Dialect, Session, SqlxSession, Syntax, id_sequences};
use crate::failure::{Condition, Failure, FailureKind};
use crate::waiting::{DIRECT_SOURCE, digest, key_hash, order_keys};
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_core::record::{EVENT_ID, NewEvent};

/// How often a job's insert is tried. Each can meet another submission of its id, which finishes before the next check.
const ATTEMPTS: usize = 20;

/// The columns of a job's row.
pub(crate) struct NewJob {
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
    /// Whether its id was generated for this submission, so that it cannot have a row yet.
    pub(crate) has_fresh_id: bool,
}

impl NewJob {
    pub(crate) fn new(job: NewEvent, attempts: i32) -> sqlx::Result<Self> {
        let event_key = Key::text(&job.event_id).map_err(|error| sqlx::Error::Encode(error.into()))?.stored();
        let payload = job.payload.unwrap_or_default();
        let message = Message::builder().header(EVENT_ID, &job.event_id).payload(&payload).build();
        Ok(Self {
            digest: digest(&message, Some(&event_key)),
            headers: [message.headers().as_encoded(), job.headers.as_encoded()].concat(),
            order_key: order_keys::of_message(DIRECT_SOURCE, job.key.as_deref(), None),
            key_hash: job.key.as_deref().map_or(-1, key_hash),
            key: job.key,
            event_key,
            payload,
            attempts,
            has_fresh_id: false,
        })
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
            let mut digests: Vec<_> = jobs.iter().map(|job| job.digest).collect();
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
                    for job in one.0.values_mut().flatten() {
                        job.digest[16..].copy_from_slice(uuid::Uuid::now_v7().as_bytes());
                        // Replacing the locked row would wait for it.
                        job.has_fresh_id = true;
                    }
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

    /// Stores the jobs. One that has a row already keeps it, and runs again if it has failed or was postponed. Reports those
    /// that only an operator may run again.
    pub(crate) async fn submit(&self, session: &mut dyn Session, submitter: Submitter) -> sqlx::Result<()> {
        let mut in_doubt = Vec::new();
        for (consumer, jobs) in &self.0 {
            for jobs in db::chunks(jobs, NewJob::size) {
                let is_bulk = match session.syntax() {
                    Syntax::Postgres => jobs.len() > 1,
                    // It has no round trips to save.
                    Syntax::Sqlite => false,
                };
                if is_bulk && let Some(ids) = insert::insert_jobs(session, consumer, jobs).await? {
                    in_doubt.extend(ids);
                } else {
                    for job in jobs {
                        in_doubt.extend(insert_one(session, consumer, job).await?);
                    }
                }
            }
            if let Some(last) = jobs.last() {
                wakeups::announce_jobs(
                    session.syntax(),
                    consumer,
                    last.digest,
                    matches!(submitter, Submitter::Handler),
                );
            }
            unattended::check(session, consumer).await?;
        }
        submitter.report_refusals(in_doubt)
    }
}

async fn insert_one(session: &mut dyn Session, consumer: &str, job: &NewJob) -> sqlx::Result<Vec<String>> {
    let identity = [consumer.into(), DIRECT_SOURCE.into(), job.digest[..].into()];
    for attempt in 0..ATTEMPTS {
        let checks_id = attempt == 0 && !job.has_fresh_id;
        if insert::insert_job(session, consumer, job, checks_id).await? {
            return Ok(Vec::new());
        }
        if let Some(in_doubt) = insert::resubmit(session, consumer, &job.digest).await? {
            return Ok(in_doubt);
        }
        require_consumer(session, consumer).await?;
        let refusing = insert::replace(session, consumer, job).await?;
        if !refusing.is_empty() {
            return Ok(refusing);
        }
        if !checks_id && !insert::remove_closed_job(session, &identity).await? {
            id_sequences::repair_in(session).await?;
        }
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
