//! The checks of `handstamp doctor`. They turn facts about the database and Kafka into findings, and do no I/O.

pub(crate) mod consumers;
mod finding;
pub(crate) mod halted;
pub(crate) mod kafka;
pub(crate) mod outbox;
pub(crate) mod outcomes;
mod postgres;
pub(crate) mod queues;
mod replication;
mod schema;
pub(crate) mod sequences;
mod settings;
mod sqlite;
pub(crate) mod timers;

pub(crate) use finding::{Finding, Severity};

use handstamp_inbox::store::server_info::ServerInfo;

/// Checks a database's configuration and schema.
pub(crate) fn database(facts: &ServerInfo) -> Vec<Finding> {
    match facts {
        ServerInfo::Postgres(facts) => postgres::evaluate(facts),
        ServerInfo::Sqlite(facts) => sqlite::evaluate(facts),
    }
}

/// Facts about a healthy database, which tests change one at a time.
#[cfg(test)]
mod fixtures;
