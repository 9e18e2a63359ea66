use std::error::Error;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;
use std::time::Duration;

use sqlx::pool::PoolOptions;
use sqlx::{Connection as _, FromRow as _, PgConnection, Pool, Postgres};
use tokio::time::timeout;

use crate::db::{Dialect as _, schema, within};
use crate::failure::{Failure, FailureKind, NAME_PREFIX, describe};
use crate::server::server_info::Pooling;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction};

/// The number of probe rounds. A pooler may pick the same backend several times, and so look like a direct connection.
const ROUNDS: i64 = 4;

/// How long the probe holds a backend. A worker that starts concurrently may hold the only other one and wait for this
/// one.
const HELD: Duration = Duration::from_secs(1);

/// What the first connection's statement adds to its parameter. The second's adds one more, because sqlx can give them the
/// same name. It is random, because another process's probe may have left its statement under that name.
#[derive(Clone, Copy)]
struct Addend(i64);

impl Addend {
    fn statement(self) -> String {
        format!("SELECT pg_backend_pid(), $1::int8 + {}", self.0)
    }
}

/// Detects the pooling mode. A pooler without support for prepared statements can run the wrong statement for a name.
///
/// Each round prepares a statement on one connection, occupies a backend with a second, and runs the statement again.
/// The probe ends when the statement runs on another backend or the rounds are used up.
pub(crate) async fn detect(pool: &Pool<Postgres>) -> Result<Pooling, Failure> {
    let home = Connections::of(pool);
    let mut first = home.acquire().await?;
    let addend = Addend((RandomState::new().hash_one(()) >> 34).cast_signed());
    let mut pooling = Pooling::Own;
    for round in 0..ROUNDS {
        match try_once(&home, &mut first, addend, 3 * round).await {
            Ok(Ran::AtHome) => {}
            Ok(_) if first.cached_statements_size() == 0 => return Ok(Pooling::WithoutStatementCache),
            Ok(Ran::Elsewhere) => return Ok(Pooling::ByTransaction),
            Ok(Ran::WithOthers) => pooling = Pooling::ByTransaction,
            Err(why) => {
                // sqlx's statement cache for this connection may not match the server's.
                first.close_on_drop();
                return why.evaluate();
            }
        }
    }
    Ok(pooling)
}

/// Like [`detect`], for a pool that has one connection. The probe needs two, which the server may not allow.
pub(super) async fn detect_beside(pool: &Pool<Postgres>) -> Option<Pooling> {
    let options = PoolOptions::new().max_connections(2).acquire_timeout(HOUSEKEEPING);
    let own = options.connect_lazy_with(pool.connect_options().as_ref().clone());
    let pooling = detect(&own).await.ok();
    own.close().await;
    pooling
}

/// Which backend ran a statement the second time.
enum Ran {
    AtHome,
    /// The same backend, which the other connection used in between.
    WithOthers,
    Elsewhere,
}

async fn try_once(
    home: &Connections<Postgres>,
    first: &mut PgConnection,
    addend: Addend,
    number: i64,
) -> Result<Ran, Probe> {
    let before = within(Postgres::STATEMENT_TIMEOUT, probe(first, addend, number)).await?;
    let second = home.acquire().await.map_err(Probe::Begin)?;
    let mut second = Transaction::begin_on(second, home, HOUSEKEEPING).await.map_err(Probe::Begin)?;
    let held =
        within(Postgres::STATEMENT_TIMEOUT, probe(second.connection(), Addend(addend.0 + 1), number + 1))
            .await?;
    if held == before {
        within(Postgres::STATEMENT_TIMEOUT, refuse_shared_name(second.connection(), addend)).await?;
    }
    let again = within(Postgres::STATEMENT_TIMEOUT, probe(first, addend, number + 2));
    let mut again = pin!(again);
    let early = timeout(HELD, &mut again).await;
    second.rollback().await?;
    let after = match early {
        Ok(after) => after?,
        Err(_) => again.await?,
    };
    Ok(if after != before {
        Ran::Elsewhere
    } else if held == before {
        Ran::WithOthers
    } else {
        Ran::AtHome
    })
}

/// Returns advice if a pooler rejected a startup parameter. PostgreSQL itself accepts or ignores the parameter, or
/// rejects it with a different SQLSTATE.
pub(super) fn advice(refused: &sqlx::Error) -> Option<&'static str> {
    let said = refused.as_database_error().filter(|_| is(refused, &["08P01"]))?.message();
    said.contains("startup parameter").then_some(
        "the connection pooler rejects a startup parameter: set \
         `ignore_startup_parameters = extra_float_digits` in PgBouncer; if the parameter is `options`, \
         remove it from the URL and use ALTER ROLE instead",
    )
}

/// Runs a named prepared statement and returns the backend's process id.
async fn probe(connection: &mut PgConnection, addend: Addend, number: i64) -> sqlx::Result<i32> {
    let row = schema::assembled(addend.statement()).bind(number).fetch_one(connection).await?;
    let (backend, answered) = <(i32, i64)>::from_row(&row)?;
    if answered == number + addend.0 {
        Ok(backend)
    } else {
        Err(sqlx::Error::Decode("the server ran a different prepared statement".into()))
    }
}

/// Fails if this connection's backend has the other connection's statement under the name that sqlx gave it. A pooler that
/// supports prepared statements renames them. Connections that were used before need not reuse a name within the probe.
async fn refuse_shared_name(connection: &mut PgConnection, addend: Addend) -> sqlx::Result<()> {
    let search = format!(
        "SELECT FROM pg_catalog.pg_prepared_statements WHERE starts_with(name, '{NAME_PREFIX}') AND statement = '{}'",
        addend.statement()
    );
    if schema::assembled_raw(search).fetch_all(connection).await?.is_empty() {
        Ok(())
    } else {
        Err(sqlx::Error::Decode("one connection can run another's prepared statement".into()))
    }
}

/// The step at which the probe failed.
enum Probe {
    Begin(Failure),
    Statement(sqlx::Error),
}

impl From<sqlx::Error> for Probe {
    fn from(error: sqlx::Error) -> Self {
        Self::Statement(error)
    }
}

impl Probe {
    fn evaluate(self) -> Result<Pooling, Failure> {
        match self {
            // Only a pooler rejects this BEGIN as a protocol violation.
            Self::Begin(failure) if begin_error(&failure).is_some_and(|error| is(error, &["08P01"])) => {
                Ok(Pooling::ByStatement(failure.to_string()))
            }
            Self::Begin(failure) => Err(failure),
            Self::Statement(error) if is_of_another_statement(&error) => {
                Ok(Pooling::WithoutPreparedStatements(describe(&error)))
            }
            Self::Statement(error) => Err(Failure::environment("testing prepared statements", error)),
        }
    }
}

/// Returns an error if workers cannot run with this pooling mode.
pub(super) fn refusal(pooling: &Pooling) -> Option<Failure> {
    let text = match pooling {
        Pooling::Own | Pooling::ByTransaction => return None,
        Pooling::WithoutStatementCache => "the pool's statement cache is off, so behind a transaction pooler another client's \
             statement could run: remove `statement_cache_capacity(0)`, or `statement-cache-capacity=0` from the URL"
            .to_owned(),
        Pooling::ByStatement(error) => format!(
            "the connection pooler refuses transactions: set `pool_mode = transaction` (or `session`) in \
             PgBouncer, or connect to the server directly ({error})"
        ),
        Pooling::WithoutPreparedStatements(error) => format!(
            "the connection pooler does not support prepared statements, so the wrong statement could run: \
             use PgBouncer 1.21 or newer with `max_prepared_statements` above 0, or connect to the server \
             directly ({error})"
        ),
    };
    Some(Failure::new(FailureKind::Configuration, text))
}

fn begin_error(failure: &Failure) -> Option<&sqlx::Error> {
    failure.source().and_then(<dyn Error>::downcast_ref)
}

/// Returns whether an error shows that a statement's name is unknown, already taken, or bound to a statement with other
/// parameters or columns.
fn is_of_another_statement(error: &sqlx::Error) -> bool {
    use sqlx::Error::{ColumnDecode, ColumnIndexOutOfBounds, Decode, RowNotFound};
    is(error, &["26000", "42P05", "08P01"])
        || matches!(error, ColumnDecode { .. } | ColumnIndexOutOfBounds { .. } | Decode(_) | RowNotFound)
}

fn is(error: &sqlx::Error, codes: &[&str]) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.is_some_and(|code| codes.contains(&&*code))
}
