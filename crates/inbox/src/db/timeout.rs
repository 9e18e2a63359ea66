//! Client-side timeouts, which detect a database that does not respond.

use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use sqlx::pool::PoolConnection;
use sqlx::{Connection as _, Database, Pool};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::Dialect;
use crate::failure::Failure;

/// How long to look for the cause of a pool's timeout. A server that refuses a connection does so at once.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a statement with a timeout. The caller must close the connection on an error of kind `TimedOut`.
pub async fn within<T>(limit: Duration, statement: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    flatten(timeout(limit, statement).await, limit)
}

async fn step_within<T>(
    step: &'static str,
    limit: Duration,
    statement: impl Future<Output = sqlx::Result<T>>,
) -> Result<T, Failure> {
    of_step(flatten(timeout(limit, statement).await, limit), step)
}

// As closures, these would be compiled for each statement instead of each type of result.
fn flatten<T>(result: Result<sqlx::Result<T>, Elapsed>, limit: Duration) -> sqlx::Result<T> {
    let Ok(result) = result else { return Err(timed_out(limit)) };
    result
}

fn of_step<T>(result: sqlx::Result<T>, step: &'static str) -> Result<T, Failure> {
    result.map_err(|error| Failure::environment(step, error))
}

fn timed_out(limit: Duration) -> sqlx::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the database did not respond within {limit:?}")).into()
}

/// Gives one or more statements a timeout, and reports their error as an `Environment` failure of `step`.
pub trait Timed<T>: Future<Output = sqlx::Result<T>> + Sized {
    /// Applies the database's statement timeout.
    fn timed<DB: Dialect>(self, step: &'static str) -> impl Future<Output = Result<T, Failure>> {
        self.timed_by(DB::STATEMENT_TIMEOUT, step)
    }

    /// Applies another timeout.
    fn timed_by(self, limit: Duration, step: &'static str) -> impl Future<Output = Result<T, Failure>> {
        step_within(step, limit, self)
    }
}

impl<T, F: Future<Output = sqlx::Result<T>>> Timed<T> for F {}

pub async fn acquire<DB: Database>(pool: &Pool<DB>) -> Result<PoolConnection<DB>, Failure> {
    let error = match pool.acquire().await {
        Ok(connection) => return Ok(connection),
        Err(error) => error,
    };
    let step = "acquiring a connection from the pool";
    let cause = timeout_cause(pool, &error).await;
    Err(cause
        .map_or_else(|| Failure::environment(step, error), |cause| Failure::cannot_connect(step, &cause)))
}

/// Returns why a pool with room timed out. It retries a refused connection, and discards the errors.
pub(crate) async fn timeout_cause<DB: Database>(pool: &Pool<DB>, error: &sqlx::Error) -> Option<sqlx::Error> {
    if !matches!(error, sqlx::Error::PoolTimedOut) || pool.size() >= pool.options().get_max_connections() {
        return None;
    }
    within(DIAGNOSIS_TIMEOUT, try_connect(pool)).boxed().await.err()
}

async fn try_connect<DB: Database>(pool: &Pool<DB>) -> sqlx::Result<()> {
    let options = pool.connect_options();
    let connection = DB::Connection::connect_with(&options).await?;
    connection.close().await
}
