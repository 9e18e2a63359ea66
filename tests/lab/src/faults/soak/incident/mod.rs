//! The fault that gives a seed its theme. It follows the waves, and fails the seed if it misses its target.

mod busy_key;
mod crash;
pub mod elections;
mod locks;
mod migration;
mod outage;
pub mod trigger;
mod unreachable;

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;

use super::brokers::Brokers;
use super::inject::Injector;
use super::report::SeedReport;
use super::theme::Theme;
use crate::faults::testbed::Testbed;
use handstamp_sim::random::Random;

/// An incident and its parameters.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case", tag = "fault")]
pub enum Incident {
    /// Connections to one broker go `silent`, or else are closed.
    UnreachableBroker {
        duration_ms: u64,
        silent: bool,
    },
    /// The partitions are elected `gap_ms` apart.
    UncleanElections {
        gap_ms: u64,
    },
    /// `one_in` so many events needs the dependency. With `restart`, a worker restarts halfway through.
    Outage {
        duration_ms: u64,
        one_in: u64,
        restart: bool,
    },
    /// The statement timeout applies to the whole seed.
    LockedRows {
        duration_ms: u64,
        statement_timeout_ms: Option<u64>,
    },
    /// Every partition gets a `burst` of events at once.
    SwallowingTrigger {
        burst: u64,
    },
    CrashingMessage,
    /// The outage lasts longer if the key is not yet blocked.
    BusyKey {
        duration_ms: u64,
    },
    BadMigration {
        duration_ms: u64,
    },
}

impl Incident {
    /// Returns `None` for a theme that has only waves.
    pub fn draw(random: &mut Random, theme: Theme) -> Option<Self> {
        Some(match theme {
            Theme::Waves | Theme::Cluster => return None,
            // Longer than the minute for which a worker may stay ready.
            Theme::UnreachableBroker => {
                Self::UnreachableBroker { duration_ms: 80_000, silent: random.chance(500) }
            }
            Theme::UncleanElections => Self::UncleanElections { gap_ms: random.between(500, 1_500) },
            Theme::FullOutage => Self::Outage {
                duration_ms: random.between(2_000, 20_000),
                one_in: 1,
                restart: random.chance(500),
            },
            Theme::PartialOutage => Self::Outage {
                duration_ms: random.between(10_000, 20_000),
                one_in: 5,
                restart: random.chance(250),
            },
            // Longer than the default five attempts of one statement timeout each.
            Theme::LockedRows | Theme::StatementTimeout => Self::LockedRows {
                duration_ms: random.between(22_000, 30_000),
                statement_timeout_ms: (theme == Theme::StatementTimeout).then_some(3_000),
            },
            Theme::SwallowingTrigger => Self::SwallowingTrigger { burst: random.between(500, 1_000) },
            Theme::SeveralHandlers => Self::CrashingMessage,
            Theme::BusyKey => Self::BusyKey { duration_ms: random.between(4_000, 6_000) },
            // Longer than the minute for which a worker may stay ready.
            Theme::BadMigration => Self::BadMigration { duration_ms: 70_000 },
        })
    }

    /// Whether valid events fail, and so wait in the database for a scheduled retry.
    pub fn causes_retries(self) -> bool {
        matches!(self, Self::Outage { .. } | Self::BusyKey { .. } | Self::BadMigration { .. })
    }

    /// Returns once the fault is over. The workers must have caught up before it starts.
    pub async fn inject(
        self,
        testbed: &mut Testbed,
        brokers: &Brokers,
        injector: &Injector<'_>,
        report: &mut SeedReport,
    ) -> Result<()> {
        let millis = Duration::from_millis;
        match self {
            Self::UnreachableBroker { duration_ms, silent } => {
                unreachable::inject(testbed, brokers.cluster()?, millis(duration_ms), silent).await
            }
            Self::UncleanElections { gap_ms } => {
                elections::inject(testbed, &brokers.cluster()?.kafka, millis(gap_ms)).await
            }
            Self::Outage { duration_ms, restart, .. } => {
                outage::inject(testbed, injector, millis(duration_ms), restart).await
            }
            Self::LockedRows { duration_ms, .. } => locks::inject(testbed, millis(duration_ms)).await,
            Self::SwallowingTrigger { burst } => trigger::inject(testbed, burst).await,
            Self::CrashingMessage => crash::inject(testbed, injector).await,
            Self::BusyKey { duration_ms } => {
                report.record_unrecovered(busy_key::inject(testbed, millis(duration_ms)).await?);
                Ok(())
            }
            Self::BadMigration { duration_ms } => {
                report.record_false_ready(Some(migration::inject(testbed, millis(duration_ms)).await?));
                Ok(())
            }
        }
    }
}
