use std::any::Any;
use std::str::FromStr;
use std::time::Duration;

use sqlx::pool::PoolOptions;
use sqlx::postgres::PgConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions, Connection, Pool};
use sqlx::{PgPool, SqlitePool};
use tokio::time::timeout;

use super::error::CliError;
use handstamp_inbox::api::Store;
use handstamp_inbox::migrate::require_migrated;
use handstamp_inbox::server::CHECK_THE_ADDRESS;

/// The timeout for opening or acquiring a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// One connection for a transaction, and one for concurrent queries.
const CONNECTIONS: u32 = 2;

/// The connection options parsed from the database URL.
pub(super) enum Database {
    Postgres(PgConnectOptions),
    Sqlite(SqliteConnectOptions),
}

/// A command that runs against either kind of database.
pub(super) trait Command {
    /// Whether the command creates the tables.
    const CREATES_TABLES: bool = false;
    /// Whether to reject the command if the tables are missing or outdated.
    const NEEDS_TABLES: bool = !Self::CREATES_TABLES;

    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError>;
}

impl Database {
    /// Parses a database URL. Errors never include the URL, which may contain a password.
    pub(super) fn parse(url: &str) -> Result<Self, CliError> {
        let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
        let parsed = match scheme {
            "postgres" | "postgresql" => PgConnectOptions::from_str(url).map(Self::Postgres),
            "sqlite" => SqliteConnectOptions::from_str(url).map(Self::Sqlite),
            _ => {
                let text = "the database URL must start with postgres: or sqlite:; correct --database or DATABASE_URL";
                return Err(CliError::usage(text));
            }
        };
        parsed.map_err(|error| {
            CliError::usage(format!(
                "the database URL is malformed ({error}): correct --database or DATABASE_URL"
            ))
        })
    }

    pub(super) async fn run<C: Command>(self, command: C) -> Result<(), CliError> {
        match self {
            Self::Postgres(options) => {
                let target = match options.get_socket() {
                    Some(socket) => format!("PostgreSQL at {}", socket.display()),
                    None => format!("PostgreSQL at {}:{}", options.get_host(), options.get_port()),
                };
                connect_and_run::<sqlx::Postgres, _>(options.application_name("handstamp"), &target, command)
                    .await
            }
            Self::Sqlite(options) => {
                let target = format!("SQLite file {}", options.get_filename().display());
                let options = if C::CREATES_TABLES { options.create_if_missing(true) } else { options };
                connect_and_run::<sqlx::Sqlite, _>(options, &target, command).await
            }
        }
    }
}

/// Returns the name of a PostgreSQL database, or of SQLite's file.
pub(super) fn name<DB: Store>(pool: &Pool<DB>) -> String {
    let pool: &dyn Any = pool;
    match pool.downcast_ref().map(PgPool::connect_options) {
        Some(options) => options.get_database().unwrap_or(options.get_username()).to_owned(),
        None => pool.downcast_ref().map(SqlitePool::connect_options).map_or_default(|options| {
            options.get_filename().file_name().unwrap_or_default().display().to_string()
        }),
    }
}

/// Identifies the database. It reads individual options instead of the URL, which contains the password.
pub(super) fn describe<DB: Store>(pool: &Pool<DB>) -> String {
    let (name, pool): (_, &dyn Any) = (name(pool), pool);
    if let Some(options) = pool.downcast_ref().map(PgPool::connect_options) {
        let server = match options.get_socket() {
            Some(socket) => socket.display().to_string(),
            None => format!("{}:{}", options.get_host(), options.get_port()),
        };
        let table = DB::inbox_table();
        let schema = table.split('.').next().unwrap_or_default();
        format!("PostgreSQL {name} at {server}, schema {schema}")
    } else if let Some(options) = pool.downcast_ref().map(SqlitePool::connect_options) {
        format!("SQLite {}", options.get_filename().display())
    } else {
        DB::NAME.to_owned()
    }
}

/// Returns the database, or a usage error if none is configured.
pub(super) fn required(database: Option<Database>) -> Result<Database, CliError> {
    database.ok_or_else(|| {
        CliError::usage(
            "no database is configured: set DATABASE_URL or pass --database (postgres://user@host/name or sqlite:path)",
        )
    })
}

async fn connect_and_run<DB, C>(
    options: <DB::Connection as Connection>::Options,
    target: &str,
    command: C,
) -> Result<(), CliError>
where
    DB: Store,
    <DB::Connection as Connection>::Options: ConnectOptions<Connection = DB::Connection>,
    C: Command,
{
    // Connect directly first: the pool would retry until its timeout and hide the cause.
    let result = timeout(CONNECT_TIMEOUT, options.connect()).await;
    let cause = match result {
        Ok(Ok(connection)) => {
            // The database is reachable, so an error on close does not matter.
            let _closed = connection.close().await;
            None
        }
        Ok(Err(error)) => Some(match DB::advice(&error) {
            CHECK_THE_ADDRESS => error.to_string(),
            advice => format!("{error}; {advice}"),
        }),
        Err(_) => Some(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs())),
    };
    if let Some(cause) = cause {
        let text = format!("cannot open {target}: {cause} (check --database or DATABASE_URL)");
        return Err(CliError::failed(text));
    }
    let pool = PoolOptions::<DB>::new()
        .max_connections(CONNECTIONS)
        .acquire_timeout(CONNECT_TIMEOUT)
        .connect_lazy_with(options);
    let ready = if C::NEEDS_TABLES { require_migrated(&pool).await } else { Ok(()) };
    let done = match ready {
        Ok(()) => command.run(&pool).await,
        Err(failure) => Err(failure.into()),
    };
    // The pool would wait indefinitely for a connection that has gone silent.
    let _abandoned = timeout(Duration::from_millis(500), pool.close()).await;
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_never_shown() {
        for url in ["mysql://root:secret@h/db", "postgres://root:secret@h:port/db", "secret"] {
            let error = Database::parse(url).err().unwrap().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
