//! A handler reads, retries and cancels jobs.

use crate::api::{Inbox, Store};
use crate::db::SqlxSession;
use crate::jobs::{JobCancellation, JobRef, JobStatus, by_id};
use crate::transaction::role::Role;

impl<DB: Store> Inbox<DB> {
    /// Returns a job's status, or `None` if no such job has committed, or it applied and its key was pruned.
    ///
    /// # Errors
    /// Fails if the consumer is unknown, its key is not the job's id, or the database fails.
    pub async fn job_status(&mut self, job: JobRef) -> sqlx::Result<Option<JobStatus>> {
        self.switch_role(Role::Worker).await?;
        let status = by_id::status(&mut SqlxSession::<DB>(self.transaction.connection()), &job).await;
        self.return_to_handler(status).await
    }

    /// Runs a job again that has failed or was cancelled, with its own payload, job key and headers.
    ///
    /// Returns `false` for any other job, and for one that may have taken effect, has a failure job, was stopped by an operator,
    /// or whose contents were erased.
    ///
    /// # Errors
    /// As [`job_status`](Self::job_status).
    pub async fn retry_job(&mut self, job: JobRef) -> sqlx::Result<bool> {
        self.switch_role(Role::Worker).await?;
        let is_due = by_id::retry(&mut SqlxSession::<DB>(self.transaction.connection()), &job).await;
        self.return_to_handler(is_due).await
    }

    /// Cancels a job if and only if the transaction commits, and returns whether that came in time. It submits no failure job.
    ///
    /// Lock the rows that the job's handler writes first, for example with `SELECT … FOR UPDATE`. That handler locks them and
    /// then its job, so the opposite order can deadlock with it. Above `READ COMMITTED`, it locks its job first, so call this
    /// first too.
    ///
    /// # Errors
    /// As [`job_status`](Self::job_status), and if the job's handler has `sequence`, whose later versions need the job.
    pub async fn cancel_job(&mut self, job: JobRef) -> sqlx::Result<JobCancellation> {
        self.switch_role(Role::Worker).await?;
        let answer = by_id::cancel(&mut SqlxSession::<DB>(self.transaction.connection()), &job).await;
        self.return_to_handler(answer).await
    }
}
