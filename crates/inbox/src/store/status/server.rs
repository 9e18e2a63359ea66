//! Startup checks that a server can hold the inbox.

use sqlx::Pool;

use crate::failure::Failure;
use crate::store::Store;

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
