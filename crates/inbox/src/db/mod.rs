//! Runs statements that are written once for all databases.
//!
//! A statement is one piece of PostgreSQL text, with `markers` for the expressions that differ. Where more than that
//! differs, `Statement::sqlite` gives a second text with the same parameters and columns. `template` names parameters and
//! shared definitions.
//!
//! On PostgreSQL, every name is schema-qualified and every setting is transaction-local, so that statements work behind a
//! pooler in transaction mode.

pub mod audit;
mod chunks;
#[cfg(feature = "postgres")]
pub(crate) mod citus;
mod citus_refusal;
pub mod consumer;
mod dialect;
pub mod executable;
pub(crate) mod floors;
pub mod hints;
pub mod id_sequences;
mod markers;
mod planner;
#[cfg(feature = "postgres")]
mod postgres;
mod row;
#[cfg(feature = "postgres")]
pub(crate) mod schema;
mod session;
#[cfg(feature = "sqlite")]
mod sqlite;
mod statement;
mod template;
mod timeout;
mod types;

pub(crate) use self::chunks::{MAX_ROWS, chunks};
pub use self::citus_refusal::CitusRefusal;
pub use self::consumer::{Consumer, ConsumerId};
pub use self::dialect::Dialect;
pub use self::markers::{REPEATS, Syntax};
#[cfg(feature = "postgres")]
pub(crate) use self::planner::SEARCH_SETTINGS;
pub(crate) use self::planner::prepare_search;
pub use self::row::{FromRow, Row};
pub use self::session::{Session, SqlxSession, Value};
pub use self::statement::{Rendered, Statement, sql};
#[cfg(all(test, any(feature = "postgres", feature = "sqlite")))]
pub(crate) use self::template::assert_snapshot;
pub(crate) use self::template::{Fragments, Template, expand};
pub(crate) use self::timeout::timeout_cause;
pub use self::timeout::{Timed, acquire, within};
pub(crate) use self::types::seconds;
pub use self::types::{Column, List, Parameter};
