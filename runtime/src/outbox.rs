//! Publishing from application code.

use std::pin::pin;
use std::sync::Arc;

use handstamp_core::record::{KAFKA, Record};
use handstamp_inbox::api::Store;
use handstamp_inbox::api::follow_up::{self, AsTransaction, FollowUp, Job, Timer};
use handstamp_inbox::jobs::{JobCancellation, JobRef, JobStatus, Submitter, by_id};
use handstamp_inbox::outbox::EventWriter;
use handstamp_inbox::outbox::publish::{APPLICATION, EventOrigin};
use handstamp_inbox::timers::TimerName;
use handstamp_inbox::transaction::SharedPool;

/// Publishes events, enqueues jobs and sets timers inside the application's own transactions.
///
/// Get it from [`WorkerBuilder::outbox`](crate::WorkerBuilder::outbox), which also makes that worker send the events. It
/// is cheap to clone.
///
/// ```no_run
/// use handstamp::{BoxError, Outbox, Record};
///
/// async fn place_order(pool: &sqlx::PgPool, outbox: &Outbox, id: &str) -> Result<(), BoxError> {
///     let mut tx = pool.begin().await?;
///     sqlx::query("INSERT INTO orders (id) VALUES ($1)").bind(id).execute(&mut *tx).await?;
///     let event = serde_json::json!({ "type": "placed", "order": id });
///     outbox.publish(&mut tx, Record::to("orders").key(id).json(&event)?).await?;
///     Ok(tx.commit().await?)
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outbox {
    writer: Option<Arc<EventWriter>>,
    pool: Option<Arc<SharedPool>>,
}

impl Outbox {
    /// Creates an outbox for a test, or for a process without a worker. Its events wait until `handstamp relay` or a
    /// publishing worker in another process sends them.
    #[must_use]
    pub const fn without_relay() -> Self {
        Self { writer: None, pool: None }
    }

    /// Wakes idle workers through `pool` once a job has committed, so that it starts in a few milliseconds instead of up to
    /// 200. A worker's outbox does so anyway. It has no effect on SQLite.
    #[must_use]
    pub fn wake_workers<DB: Store>(self, pool: &sqlx::Pool<DB>) -> Self {
        Self { pool: Some(SharedPool::of(pool)), ..self }
    }

    pub(crate) fn of_worker<DB: Store>(writer: &Arc<EventWriter>, pool: &sqlx::Pool<DB>) -> Self {
        Self { writer: Some(Arc::clone(writer)), pool: Some(SharedPool::of(pool)) }
    }

    /// Publishes an event if and only if `transaction` commits. Returns the event's id, by default a version 7 UUID.
    ///
    /// An idle relay finds the event within 200 ms of the commit, and usually much sooner in the same process.
    /// Delivery is at least once.
    ///
    /// Of two events with the same topic and key, the first is sent first if it was published earlier in the same
    /// transaction, or its transaction had committed when the second was published. So publish *after* the statement that
    /// locks the entity's row, and its events follow the order of its changes. Otherwise, concurrent transactions have no
    /// order.
    ///
    /// # Errors
    /// Fails if the record is invalid or the database fails.
    pub async fn publish<C: AsTransaction>(
        &self,
        transaction: &mut C,
        record: Record,
    ) -> sqlx::Result<String> {
        self.add(transaction, record.into()).await
    }

    /// Publishes events as [`publish`](Self::publish) does, in their order, with one statement for every thousand. Returns
    /// their ids.
    ///
    /// # Errors
    /// As [`publish`](Self::publish). It writes none if a record is invalid.
    pub async fn publish_all<C: AsTransaction>(
        &self,
        transaction: &mut C,
        records: impl IntoIterator<Item = Record>,
    ) -> sqlx::Result<Vec<String>> {
        let records: Vec<_> = records.into_iter().map(|record| (record, None)).collect();
        let is_for_kafka = records.iter().any(|(record, _)| record.destination() == KAFKA);
        let cluster = self.writer.as_deref().filter(|_| is_for_kafka).and_then(EventWriter::publish);
        let origin = EventOrigin { consumer: APPLICATION, cluster: cluster.as_deref() };
        follow_up::publish_all(&mut *transaction.session(), origin, records).await
    }

    /// Enqueues a job if and only if `transaction` commits. Returns its id, by default a version 7 UUID. Only [`Job::key`] orders jobs.
    ///
    /// # Errors
    /// Fails if no worker has registered the consumer, the job is invalid, or the database fails. Fails with
    /// [`ResubmissionRefused`](crate::ResubmissionRefused) if only an operator may run this id again.
    pub async fn submit<C: AsTransaction>(&self, transaction: &mut C, job: Job) -> sqlx::Result<String> {
        self.add(transaction, job.into()).await
    }

    /// Submits jobs as [`submit`](Self::submit) does, with one statement for every thousand. Returns their ids.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub async fn submit_all<C: AsTransaction>(
        &self,
        transaction: &mut C,
        jobs: impl IntoIterator<Item = Job>,
    ) -> sqlx::Result<Vec<String>> {
        let jobs = jobs.into_iter().map(|job| (job, None)).collect();
        self.on_pool(pin!(follow_up::submit_all(&mut *transaction.session(), jobs, Submitter::Application)))
            .await
    }

    /// Sets a timer if and only if `transaction` commits. Returns the id of its job or event, by default a version 7 UUID
    /// with the due time.
    ///
    /// # Errors
    /// As [`submit`](Self::submit) or [`publish`](Self::publish), and if the timer's name or time is invalid.
    pub async fn schedule<C: AsTransaction>(
        &self,
        transaction: &mut C,
        timer: Timer,
    ) -> sqlx::Result<String> {
        self.add(transaction, timer.into()).await
    }

    /// Cancels a timer if and only if `transaction` commits, as [`Inbox::cancel_timer`](crate::Inbox::cancel_timer) does.
    ///
    /// # Errors
    /// Fails if the name is invalid or the database fails.
    pub async fn cancel_timer<C: AsTransaction>(
        &self,
        transaction: &mut C,
        timer: TimerName,
    ) -> sqlx::Result<JobCancellation> {
        follow_up::cancel(&mut *transaction.session(), &timer).await
    }

    /// Returns a job's status, or `None` if no such job has committed, or it applied and its key was pruned. It only reads, so a
    /// connection will do.
    ///
    /// # Errors
    /// Fails if the consumer is unknown, its key is not the job's id, or the database fails.
    pub async fn job_status<C: AsTransaction>(
        &self,
        transaction: &mut C,
        job: JobRef,
    ) -> sqlx::Result<Option<JobStatus>> {
        by_id::status(&mut *transaction.session(), &job).await
    }

    /// Runs a job again that has failed or was cancelled, with its own payload, job key and headers.
    ///
    /// Returns `false` for any other job, and for one that may have taken effect, has a failure job, was stopped by an operator,
    /// or whose contents were erased.
    ///
    /// # Errors
    /// As [`job_status`](Self::job_status).
    pub async fn retry_job<C: AsTransaction>(&self, transaction: &mut C, job: JobRef) -> sqlx::Result<bool> {
        by_id::retry(&mut *transaction.session(), &job).await
    }

    /// Cancels a job if and only if `transaction` commits, and returns whether that came in time. It submits no failure job.
    ///
    /// Write your own rows first, and roll back unless this returns `Cancelled`. A handler locks your rows and then its job,
    /// so the opposite order can deadlock with it. A handler above `READ COMMITTED` locks its job first, so call this first too.
    ///
    /// # Errors
    /// As [`job_status`](Self::job_status), and if the job's handler has `sequence`, whose later versions need the job.
    pub async fn cancel_job<C: AsTransaction>(
        &self,
        transaction: &mut C,
        job: JobRef,
    ) -> sqlx::Result<JobCancellation> {
        by_id::cancel(&mut *transaction.session(), &job).await
    }

    async fn add(&self, transaction: &mut impl AsTransaction, follow_up: FollowUp) -> sqlx::Result<String> {
        let cluster =
            self.writer.as_deref().filter(|_| follow_up.is_for_kafka()).and_then(EventWriter::publish);
        let origin = EventOrigin { consumer: APPLICATION, cluster: cluster.as_deref() };
        self.on_pool(pin!(follow_up.write(&mut *transaction.session(), origin, None))).await
    }

    async fn on_pool<T>(&self, write: impl Future<Output = T>) -> T {
        match &self.pool {
            Some(pool) => Arc::clone(pool).scope(write).await,
            None => write.await,
        }
    }
}
