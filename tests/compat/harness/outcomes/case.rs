//! The table of troubles, sources and handler kinds.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    FailingWrite,
    BadDeploy,
    Outage,
    LostAnswer,
    LostAnswerThenOutage,
    ResubmittedId,
    ShutdownDuringWork,
    ShutdownBeforeCall,
    AuditTrigger,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Job,
    Kafka,
    /// Kafka, with `mode = stored`.
    Stored,
}

/// A handler with a connection, with `Effects` alone, or with a lease and this policy for unknown outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Connection,
    Effects,
    Retry,
    Park,
    Check,
}

#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub trouble: Trouble,
    pub source: Source,
    pub kind: Kind,
}

impl Case {
    pub fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for trouble in [
            Trouble::BadDeploy,
            Trouble::FailingWrite,
            Trouble::Outage,
            Trouble::LostAnswer,
            Trouble::LostAnswerThenOutage,
            Trouble::ResubmittedId,
            Trouble::ShutdownDuringWork,
            Trouble::ShutdownBeforeCall,
            Trouble::AuditTrigger,
        ] {
            for source in [Source::Job, Source::Kafka, Source::Stored] {
                let kinds = [Kind::Connection, Kind::Effects, Kind::Retry, Kind::Park, Kind::Check];
                cases.extend(kinds.map(|kind| Self { trouble, source, kind }));
            }
        }
        cases.retain(|case| case.applies());
        cases
    }

    pub fn has_lease(self) -> bool {
        !matches!(self.kind, Kind::Connection | Kind::Effects)
    }

    fn applies(self) -> bool {
        match (self.trouble, self.source) {
            (Trouble::BadDeploy | Trouble::ShutdownBeforeCall, _) | (_, Source::Stored) => self.has_lease(),
            // Without a lease, a handler with `Effects` cannot call the provider.
            (Trouble::Outage | Trouble::LostAnswer | Trouble::LostAnswerThenOutage, _) => {
                self.kind != Kind::Effects
            }
            _ => true,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} {:?} {:?}", self.trouble, self.source, self.kind)
    }
}
