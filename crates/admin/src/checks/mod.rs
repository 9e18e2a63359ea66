//! The checks of `handstamp doctor` and the console. They turn facts about the database and Kafka into findings, and do no I/O.

mod consumers;
mod finding;
mod halted;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
mod outbox;
pub(crate) mod outcomes;
mod postgres;
mod queues;
mod replication;
mod schema;
pub(crate) mod sequences;
mod settings;
mod sqlite;
mod timers;
mod unread;

pub(crate) use finding::{Evidence, Finding, Severity};

use crate::status::SystemStatus;
use handstamp_inbox::server::server_info::ServerInfo;

/// Checks a database's configuration and schema.
pub(crate) fn database(facts: &ServerInfo) -> Vec<Finding> {
    match facts {
        ServerInfo::Postgres(facts) => postgres::evaluate(facts),
        ServerInfo::Sqlite(facts) => sqlite::evaluate(facts),
    }
}

/// Checks the queues, the outbox, the timers, the partitions and the consumers. `now` is in Unix seconds.
///
/// A non-empty `only` selects topics and queues, and the consumers that read them.
pub(crate) fn incidents(status: &SystemStatus, only: &[String], now: i64) -> Vec<Finding> {
    let mut findings = queues::shared(status.reports(), only, now);
    findings.extend(status.reports().flat_map(|report| queues::evaluate(report, only, now)));
    findings
        .extend(status.sources.as_ref().err().map(|failure| Finding::unchecked("queue", "queues", failure)));
    findings.extend(outbox::evaluate(status.outbox.as_deref(), now));
    findings.push(timers::evaluate(status.timers.as_ref()));
    findings.extend(timers::schedules(status.schedules.as_deref()));
    findings.extend(halted::evaluate(status.halted.as_deref(), only));
    findings.extend(unread::evaluate(status.consumers.as_deref().unwrap_or_default(), only));
    findings.extend(consumers::evaluate(status.consumers.as_deref(), only, now));
    findings
}

/// Facts about a healthy database, which tests change one at a time.
#[cfg(test)]
mod fixtures;
