//! Inbox storage: the keys that each consumer has applied, written in the same transaction as their effects.
//!
//! Each subject's module holds its statements, written once for all databases with the `sql` module. [`Store`] covers
//! what really differs, and the `postgres` and `sqlite` modules implement it.

pub(crate) mod maintenance;
#[cfg(feature = "postgres")]
mod postgres;
pub mod postgres_only;
#[cfg(feature = "sqlite")]
mod sqlite;

use self::maintenance::MaintenanceStore;
use crate::api::Store;
use crate::db::Dialect;

// Callers name a subject's module without its folder.
