//! Runs SeaORM's statements in the inbox transaction.

#![cfg_attr(
    not(any(feature = "postgres", feature = "sqlite")),
    allow(unused_imports, unused_macros, reason = "no database is enabled")
)]

use std::fmt::{Debug, Display};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use sea_orm::{
    AccessMode, ConnectionTrait, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult, RuntimeErr,
    Statement, TransactionError, TransactionOptions, TransactionSession, TransactionTrait, Values,
};
use sea_query_sqlx::SqlxValues;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Database, Executor, IntoArguments};
use tokio::sync::{Mutex, MutexGuard};

use super::follow_up::{Job, Timer};
use super::handler::adapter::Adapter;
use super::{Inbox, Store};
use crate::jobs::{JobCancellation, JobRef, JobStatus};
use crate::timers::TimerName;
use crate::transaction::nesting;
use handstamp_core::record::Record;

/// The inbox transaction as a SeaORM connection.
///
/// ```
/// use handstamp::{EventId, SeaOrmConnection, idempotent};
/// use sea_orm::{ConnectionTrait, DbErr, Statement};
/// use sqlx::Postgres;
///
/// #[idempotent(consumer = "visits", key = header("event_id"))]
/// async fn visit(EventId(id): EventId, db: &SeaOrmConnection<'_, Postgres>) -> Result<(), DbErr> {
///     let sql = "INSERT INTO visits (id) VALUES ($1)";
///     db.execute_raw(Statement::from_sql_and_values(db.get_database_backend(), sql, [id.into()])).await?;
///     Ok(())
/// }
/// ```
///
/// Pass it to entities, and to repositories that take `&impl ConnectionTrait`. `begin` and `transaction` open
/// savepoints, and the outer handle fails while one is open. Code that names `DatabaseConnection` or `DatabaseTransaction` cannot use it, and it does not stream.
#[derive(Debug)]
pub struct SeaOrmConnection<'c, DB: Store> {
    inbox: Arc<Mutex<&'c mut Inbox<DB>>>,
    /// How many savepoints are open, and how many of them enclose this handle's statements.
    open: Arc<AtomicUsize>,
    depth: usize,
    /// How many events the handler had published when this savepoint began.
    events: usize,
    /// Whether it is a savepoint that has been neither released nor rolled back.
    is_open: bool,
}

impl<'c, DB: Store> SeaOrmConnection<'c, DB> {
    /// Publishes an event, as [`Inbox::publish`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn publish(&self, record: Record) -> Result<String, DbErr> {
        self.lock().await?.publish(record).await.map_err(exec_error)
    }

    /// Publishes events, as [`Inbox::publish_all`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn publish_all(&self, records: impl IntoIterator<Item = Record>) -> Result<Vec<String>, DbErr> {
        self.lock().await?.publish_all(records).await.map_err(exec_error)
    }

    /// Enqueues a job, as [`Inbox::submit`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn submit(&self, job: Job) -> Result<String, DbErr> {
        self.lock().await?.submit(job).await.map_err(exec_error)
    }

    /// Enqueues jobs, as [`Inbox::submit_all`] does.
    ///
    /// # Errors
    /// As that method.
    pub async fn submit_all(&self, jobs: impl IntoIterator<Item = Job>) -> Result<Vec<String>, DbErr> {
        self.lock().await?.submit_all(jobs).await.map_err(exec_error)
    }

    /// Sets a timer, as [`Inbox::schedule`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn schedule(&self, timer: Timer) -> Result<String, DbErr> {
        self.lock().await?.schedule(timer).await.map_err(exec_error)
    }

    /// Cancels a timer, as [`Inbox::cancel_timer`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn cancel_timer(&self, timer: TimerName) -> Result<JobCancellation, DbErr> {
        self.lock().await?.cancel_timer(timer).await.map_err(exec_error)
    }

    /// Reads a job, as [`Inbox::job_status`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn job_status(&self, job: JobRef) -> Result<Option<JobStatus>, DbErr> {
        self.lock().await?.job_status(job).await.map_err(exec_error)
    }

    /// Runs a job again, as [`Inbox::retry_job`] does.
    ///
    /// # Errors
    /// As that method.
    pub async fn retry_job(&self, job: JobRef) -> Result<bool, DbErr> {
        self.lock().await?.retry_job(job).await.map_err(exec_error)
    }

    /// Cancels a job, as [`Inbox::cancel_job`] does.
    ///
    /// # Errors
    /// As that method, and while a nested transaction is open.
    pub async fn cancel_job(&self, job: JobRef) -> Result<JobCancellation, DbErr> {
        self.lock().await?.cancel_job(job).await.map_err(exec_error)
    }

    /// Borrows the [`Inbox`]. Every other method waits until the guard is dropped, so do not keep it in a variable.
    pub async fn inbox(&self) -> MutexGuard<'_, &'c mut Inbox<DB>> {
        self.inbox.lock().await
    }

    /// Refuses while an inner savepoint is open, because its rollback would also undo this handle's statement.
    async fn lock(&self) -> Result<MutexGuard<'_, &'c mut Inbox<DB>>, DbErr> {
        let inbox = self.inbox.lock().await;
        if self.open.load(Ordering::Relaxed) != self.depth {
            let text = "a handler has one connection: while a nested transaction is open, run statements only through it";
            return Err(DbErr::Custom(text.to_owned()));
        }
        Ok(inbox)
    }

    fn ended(&mut self) {
        self.is_open = false;
        self.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<'c, DB: Store> Adapter<'c> for SeaOrmConnection<'c, DB> {
    type Access = Inbox<DB>;

    fn open(inbox: &'c mut Inbox<DB>) -> BoxFuture<'c, sqlx::Result<Self>> {
        Box::pin(async {
            Ok(Self {
                inbox: Arc::new(Mutex::new(inbox)),
                open: Arc::default(),
                depth: 0,
                events: 0,
                is_open: false,
            })
        })
    }

    fn close(self) -> BoxFuture<'c, sqlx::Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

impl<DB: Store> Drop for SeaOrmConnection<'_, DB> {
    /// If the connection is in use, the savepoint stays open and the inbox refuses to commit.
    fn drop(&mut self) {
        if self.is_open
            && let Ok(mut inbox) = self.inbox.try_lock()
        {
            inbox.events.truncate(self.events);
            nesting::start_rollback::<DB>(&mut inbox);
            self.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn query<'q, DB: Database>(statement: Statement) -> Query<'q, DB, SqlxValues>
where
    SqlxValues: IntoArguments<DB>,
{
    sqlx::query_with(AssertSqlSafe(statement.sql), SqlxValues(statement.values.unwrap_or(Values(Vec::new()))))
}

fn exec_error(error: sqlx::Error) -> DbErr {
    DbErr::Exec(RuntimeErr::SqlxError(error.into()))
}

fn query_error(error: sqlx::Error) -> DbErr {
    DbErr::Query(RuntimeErr::SqlxError(error.into()))
}

macro_rules! connection_trait {
    ($database:ty, $backend:expr) => {
        #[async_trait]
        impl ConnectionTrait for SeaOrmConnection<'_, $database> {
            fn get_database_backend(&self) -> DbBackend {
                $backend
            }

            async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
                let mut inbox = self.lock().await?;
                Executor::execute(&mut ***inbox, query(statement)).await.map(Into::into).map_err(exec_error)
            }

            async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
                let mut inbox = self.lock().await?;
                Executor::execute(&mut ***inbox, AssertSqlSafe(sql)).await.map(Into::into).map_err(exec_error)
            }

            async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
                let mut inbox = self.lock().await?;
                let row =
                    Executor::fetch_optional(&mut ***inbox, query(statement)).await.map_err(query_error)?;
                Ok(row.map(Into::into))
            }

            async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
                let mut inbox = self.lock().await?;
                let rows = Executor::fetch_all(&mut ***inbox, query(statement)).await.map_err(query_error)?;
                Ok(rows.into_iter().map(Into::into).collect())
            }
        }
    };
}

#[cfg(feature = "postgres")]
connection_trait!(sqlx::Postgres, DbBackend::Postgres);
#[cfg(feature = "sqlite")]
connection_trait!(sqlx::Sqlite, DbBackend::Sqlite);

#[async_trait]
impl<DB: Store> TransactionSession for SeaOrmConnection<'_, DB> {
    async fn commit(mut self) -> Result<(), DbErr> {
        nesting::commit::<DB>(*self.lock().await?).await.map_err(query_error)?;
        self.ended();
        Ok(())
    }

    async fn rollback(mut self) -> Result<(), DbErr> {
        self.lock().await?.events.truncate(self.events);
        nesting::rollback::<DB>(*self.lock().await?).await.map_err(query_error)?;
        self.ended();
        Ok(())
    }
}

type Callback<'c, T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'c>>;

#[async_trait]
impl<DB: Store> TransactionTrait for SeaOrmConnection<'_, DB>
where
    for<'any> SeaOrmConnection<'any, DB>: ConnectionTrait,
{
    type Transaction = Self;

    async fn begin(&self) -> Result<Self, DbErr> {
        let mut inbox = self.lock().await?;
        nesting::begin::<DB>(&mut inbox, None).await.map_err(query_error)?;
        let depth = self.open.fetch_add(1, Ordering::Relaxed) + 1;
        Ok(Self {
            inbox: Arc::clone(&self.inbox),
            open: Arc::clone(&self.open),
            depth,
            events: inbox.events.len(),
            is_open: true,
        })
    }

    async fn begin_with_config(
        &self,
        isolation_level: Option<IsolationLevel>,
        access_mode: Option<AccessMode>,
    ) -> Result<Self, DbErr> {
        self.begin_with_options(TransactionOptions {
            isolation_level,
            access_mode,
            ..TransactionOptions::default()
        })
        .await
    }

    async fn begin_with_options(&self, options: TransactionOptions) -> Result<Self, DbErr> {
        if options.isolation_level.is_some() || options.access_mode == Some(AccessMode::ReadOnly) {
            let text = "a savepoint has no isolation level or access mode of its own; set `isolation` on the handler";
            return Err(DbErr::Custom(text.to_owned()));
        }
        self.begin().await
    }

    async fn transaction<F, T, E>(&self, callback: F) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self) -> Callback<'c, T, E> + Send,
        T: Send,
        E: Display + Debug + Send,
    {
        self.transaction_with_config(callback, None, None).await
    }

    async fn transaction_with_config<F, T, E>(
        &self,
        callback: F,
        isolation_level: Option<IsolationLevel>,
        access_mode: Option<AccessMode>,
    ) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self) -> Callback<'c, T, E> + Send,
        T: Send,
        E: Display + Debug + Send,
    {
        let savepoint = self.begin_with_config(isolation_level, access_mode).await?;
        let value = callback(&savepoint).await.map_err(TransactionError::Transaction)?;
        savepoint.commit().await?;
        Ok(value)
    }
}
