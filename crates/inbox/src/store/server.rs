//! Startup checks that a server can hold the inbox.

use sqlx::{Database, Pool};

use super::Store;
use crate::failure::Failure;

/// The minimum supported PostgreSQL version, as a `server_version_num`.
#[cfg(feature = "postgres")]
pub const OLDEST: i32 = 150_000;

/// Checks the server behind `pool`. Returns warnings for settings that weaken the guarantee without breaking it.
///
/// # Errors
/// `Configuration` if the setup is unsupported; `Environment` if the server is unreachable or currently read-only.
pub async fn examine<DB: Store>(pool: &Pool<DB>) -> Result<Vec<String>, Failure> {
    DB::examine(pool).await
}

pub const CHECK_THE_ADDRESS: &str = "check the address and the role, and that the server is running";

/// The database-specific startup checks.
pub trait ServerStore: Database {
    /// See [`examine`].
    fn examine(pool: &Pool<Self>) -> impl Future<Output = Result<Vec<String>, Failure>> + Send;

    /// Refuses a server that has daily tables but cannot use them safely.
    fn examine_for_days(_pool: &Pool<Self>) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    /// Returns advice for a failed connection attempt.
    #[must_use]
    fn advice(_refused: &sqlx::Error) -> &'static str {
        CHECK_THE_ADDRESS
    }
}
