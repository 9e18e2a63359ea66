//! Runs statements that are written once for all databases.
//!
//! A statement is literal PostgreSQL text in the function that uses it, with [`markers`] for the expressions
//! that differ. Where more than that differs, `Statement::sqlite` gives a second text with the same parameters and
//! columns.

mod markers;
mod row;
mod session;
mod statement;
mod timeout;
mod types;

pub use markers::{REPEATS, Syntax};
pub use row::{FromRow, Row};
pub use session::{Session, SqlxSession, Value};
pub use statement::{Rendered, Statement, sql};
pub use timeout::{Timed, within};
pub use types::{Column, List, Parameter};
