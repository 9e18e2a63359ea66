//! Startup checks that a server can hold the inbox.

#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub mod server_info;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;

use std::any::Any;

use sqlx::Pool;

use crate::failure::Failure;
use crate::transaction::TransactionStore;

/// The checks of a server.
pub trait ServerStore: TransactionStore {
    /// See [`examine`].
    fn examine(pool: &Pool<Self>) -> impl Future<Output = Result<ServerCheck, Failure>> + Send;

    /// Refuses a server that has daily tables but cannot use them safely.
    fn examine_for_days(pool: &Pool<Self>) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Returns advice for a failed connection attempt.
    #[must_use]
    fn advice(refused: &sqlx::Error) -> &'static str;
}

/// What a usable server turned out to be.
#[derive(Debug, Default)]
pub struct ServerCheck {
    /// The settings that weaken the guarantee without breaking it.
    pub warnings: Vec<String>,
    /// Whether a connection can receive notifications. Behind a transaction pooler, it cannot.
    pub can_listen: bool,
}

/// Returns a text that is equal for pools that connect to one database at one address, whatever their role.
pub fn address<DB: TransactionStore>(pool: &Pool<DB>) -> String {
    // `to_url_lossy` panics on the name of an in-memory SQLite database.
    let options: &dyn Any = &*pool.connect_options();
    #[cfg(feature = "postgres")]
    if let Some(options) = options.downcast_ref::<sqlx::postgres::PgConnectOptions>() {
        let database = options.get_database().unwrap_or(options.get_username());
        return format!(
            "{:?} {}:{}/{database}",
            options.get_socket(),
            options.get_host(),
            options.get_port()
        );
    }
    #[cfg(feature = "sqlite")]
    if let Some(options) = options.downcast_ref::<sqlx::sqlite::SqliteConnectOptions>() {
        return options.get_filename().display().to_string();
    }
    format!("{options:p}")
}

pub const CHECK_THE_ADDRESS: &str = "check the address and the role, and that the server is running";

/// Checks the server behind `pool`.
///
/// # Errors
/// `Configuration` if the setup is unsupported; `Environment` if the server is unreachable or currently read-only.
pub async fn examine<DB: ServerStore>(pool: &Pool<DB>) -> Result<ServerCheck, Failure> {
    DB::examine(pool).await
}
