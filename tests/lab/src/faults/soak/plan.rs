//! The configuration and fault schedule that a seed draws.

use serde::Serialize;

use super::incident::Incident;
use super::theme::Theme;
use crate::faults::ledger::Fate;
use crate::faults::load::{Mix, Slow};
use crate::faults::testbed::Setup;
use crate::faults::worker::{Handler, OrderingUnit};
use handstamp_sim::random::Random;

/// The session timeout of the classic protocols. With KIP-848 the broker sets it, to 6 s.
const SESSION_MS: u32 = 4_000;
/// librdkafka's default. An eviction makes the worker check every partition, which would hide a missed truncation.
const ELECTION_SESSION_MS: u32 = 45_000;
/// A backlog that reliably triggers the worker's back pressure, which starts at 10,000 buffered records.
const LARGE_BACKLOG: u64 = 12_000;
const MAX_BACKLOG: u64 = 100_000;
const WAVES: usize = 3;

/// Everything that a seed determines.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    #[serde(skip)]
    pub seed: u64,
    pub theme: Theme,
    pub handler: Handler,
    /// A second handler in each process.
    pub receipts: bool,
    pub protocol: Protocol,
    pub workers: usize,
    /// Records in each partition before the first worker starts.
    pub backlog: Vec<u64>,
    pub waves: Vec<Wave>,
    pub incident: Option<Incident>,
}

/// The consumer group protocol.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    Eager,
    Cooperative,
    Kip848,
}

/// Faults that run concurrently, each on a different target.
#[derive(Clone, Debug, Serialize)]
pub struct Wave {
    /// Fault-free time before the wave.
    pub pause_ms: u64,
    pub faults: Vec<ScheduledFault>,
}

/// One fault of a wave. Every delay is shorter than every duration, so the faults overlap.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ScheduledFault {
    #[serde(flatten)]
    pub kind: FaultKind,
    pub delay_ms: u64,
    pub duration_ms: u64,
}

/// A fault, with the index of the worker that it targets. A link connects one worker to PostgreSQL.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case", tag = "fault", content = "worker")]
pub enum FaultKind {
    JoinAndLeave,
    KillWorker(usize),
    StopWorker(usize),
    FreezeWorker(usize),
    KillBroker,
    FreezeBroker,
    CrashDatabase,
    FreezeDatabase,
    TerminateBackends,
    SilenceLink(usize),
    HalfOpenLink(usize),
    CutCommits(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Group,
    Worker(usize),
    Broker,
    Database,
    Link(usize),
}

impl Plan {
    pub fn draw(seed: u64, theme: Theme) -> Self {
        let random = &mut Random::new(seed);
        if theme == Theme::Waves {
            Self::draw_waves(random, seed)
        } else {
            Self::draw_themed(random, seed, theme)
        }
    }

    fn draw_waves(random: &mut Random, seed: u64) -> Self {
        use Handler::{Alone, Charging, InOrder, Keyed, Recorded, Stored, Together};
        let handler = random.pick(&[
            Recorded, Recorded, Recorded, InOrder, InOrder, Together, Keyed, Alone, Stored, Charging,
        ]);
        let protocol = random.pick(&[Protocol::Eager, Protocol::Cooperative, Protocol::Kip848]);
        let workers = random.pick(&[1, 2, 2, 3]);
        // Every worker gets a partition, including one that joins temporarily.
        let partitions = workers + 1 + random.index(3);
        let backlog = draw_backlog(random, handler, partitions);
        // A rebalance in the last wave exposes state that earlier faults left in a client.
        let required = |wave| (wave == WAVES).then_some(Target::Group);
        let waves = (1..=WAVES).map(|wave| Wave::draw(random, handler, workers, required(wave))).collect();
        let theme = Theme::Waves;
        Self { seed, theme, handler, receipts: false, protocol, workers, backlog, waves, incident: None }
    }

    /// Favours default options, because most applications run with them.
    fn draw_themed(random: &mut Random, seed: u64, theme: Theme) -> Self {
        use Protocol::{Cooperative, Eager, Kip848};
        let handler = match theme {
            Theme::BusyKey => Handler::DefaultsKeyed,
            Theme::BadMigration => Handler::Defaults,
            _ => random.pick(&[Handler::DefaultsKeyed, Handler::Defaults, Handler::Defaults]),
        };
        let protocol = random.pick(&[Eager, Eager, Cooperative, Kip848]);
        let workers = random.pick(&[1, 1, 2]);
        let (workers, partitions) = match theme {
            Theme::UncleanElections => (1, 12),
            Theme::Cluster | Theme::UnreachableBroker => (workers, 6),
            Theme::SwallowingTrigger => (workers, 4),
            // With two workers, the two groups could assign the crashing message to different processes.
            Theme::SeveralHandlers => (1, 2),
            // With more partitions, so many messages fail at once that every outage looks total.
            _ => (workers, workers + 1),
        };
        let receipts = theme == Theme::SeveralHandlers;
        let backlog = draw_backlog(random, handler, partitions);
        let incident = Incident::draw(random, theme);
        let (count, required) = if incident.is_some() { (1, None) } else { (WAVES, Some(Target::Broker)) };
        let waves = (0..count).map(|_| Wave::draw(random, handler, workers, required)).collect();
        Self { seed, theme, handler, receipts, protocol, workers, backlog, waves, incident }
    }

    pub fn partitions(&self) -> i32 {
        i32::try_from(self.backlog.len()).expect("partitions are few")
    }

    /// The limit on distinct events in a partition's backlog; further records are duplicates. This lets a
    /// handler with a round trip per statement meet back pressure and still finish in time.
    pub fn max_backlog_events(&self) -> u64 {
        if self.handler == Handler::Recorded { MAX_BACKLOG } else { 3_000 }
    }

    /// The timeouts to set on the seed's database, in milliseconds.
    pub fn database_timeouts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        // Large batches deadlock on the shared accounts. At the default of 1 s, detection dominates the run time.
        let deadlock = (self.theme == Theme::Waves).then_some(("deadlock_timeout", 100));
        let statement = match self.incident {
            Some(Incident::LockedRows { statement_timeout_ms, .. }) => statement_timeout_ms,
            _ => None,
        };
        deadlock.into_iter().chain(statement.map(|timeout| ("statement_timeout", timeout)))
    }

    /// The unit of the handler's projection. A handler that only records effects cannot load one.
    pub fn projection(&self) -> Option<OrderingUnit> {
        match self.handler {
            Handler::Recorded | Handler::Charging => None,
            Handler::Keyed | Handler::DefaultsKeyed | Handler::Stored => Some(OrderingUnit::Key),
            _ => Some(OrderingUnit::Partition),
        }
    }

    /// Whether the workers also run jobs, accept webhooks and publish events, beside a second service.
    pub fn has_service(&self) -> bool {
        self.theme == Theme::Cluster || self.incident.is_some_and(Incident::causes_retries)
    }

    /// Whether a snapshot stays open from before the first wave until the audit.
    pub fn has_snapshot(&self) -> bool {
        !self.seed.is_multiple_of(2)
    }

    pub fn faults(&self) -> impl Iterator<Item = FaultKind> {
        self.waves.iter().flat_map(|wave| &wave.faults).map(|fault| fault.kind)
    }

    /// The testbed for this plan. It leaves all buffer and fetch properties of the client at their defaults.
    pub fn setup(&self) -> Setup {
        let tombstone_fate = match self.handler {
            Handler::Defaults | Handler::DefaultsKeyed => Fate::PARKED_TOMBSTONE,
            _ => Fate::Skipped,
        };
        let mix = Mix { rate: 20, backlog: i64::MAX, tombstone_fate, ..Mix::default() };
        let mix = match self.incident {
            // Few accounts put events behind a parked one with the same key. A transient failure on a retry would
            // extend the outage. Slow calls give a retry time to overlap one.
            Some(Incident::Outage { one_in, .. }) => {
                let slow = Some(Slow { usual: 15, long: 50 });
                Mix { dependent_every: Some(one_in), accounts: 30, flaky: 0, slow, ..mix }
            }
            // To the oracle, this is an outage that every event depends on. Skipped duplicates would be successes. At a low
            // rate, some keys recover through their retries alone, and others meet a live event first.
            Some(Incident::BadMigration { .. }) => Mix {
                rate: 4,
                dependent_every: Some(1),
                accounts: 30,
                flaky: 0,
                repeated: 0,
                tombstones: 0,
                ..mix
            },
            _ => mix,
        };
        let session = if self.theme == Theme::UncleanElections { ELECTION_SESSION_MS } else { SESSION_MS };
        let setup = Setup { partitions: self.partitions(), mix, receipts: self.receipts, ..Setup::default() };
        let setup = Setup { projection: self.projection(), ..setup.session(session) };
        let setup = match self.handler {
            Handler::Recorded => setup.recorded(),
            handler @ (Handler::Keyed | Handler::DefaultsKeyed) => Setup { handler, ..setup.keyed() },
            Handler::Stored => setup.stored(),
            handler => Setup { handler, ..setup },
        };
        match self.protocol {
            Protocol::Eager => setup.property("partition.assignment.strategy", "range"),
            Protocol::Cooperative => setup.property("partition.assignment.strategy", "cooperative-sticky"),
            Protocol::Kip848 => setup.without_session().property("group.protocol", "consumer"),
        }
    }
}

/// Draws a small backlog for every partition, then large ones in proportion to the handler's throughput.
fn draw_backlog(random: &mut Random, handler: Handler, partitions: usize) -> Vec<u64> {
    let mut backlog: Vec<_> = (0..partitions).map(|_| random.below(200)).collect();
    let (draws, max) = match handler {
        Handler::Recorded => random.pick(&[(1, MAX_BACKLOG), (3, 20_000)]),
        Handler::InOrder | Handler::Together | Handler::Keyed => (1, 15_000),
        _ => return backlog,
    };
    for _ in 0..draws {
        backlog[random.index(partitions)] = random.between(LARGE_BACKLOG, max);
    }
    backlog
}

impl Wave {
    fn draw(random: &mut Random, handler: Handler, workers: usize, required: Option<Target>) -> Self {
        let mut candidates: Vec<_> = (0..workers).map(Target::Worker).chain([Target::Broker]).collect();
        // The payment provider lives in the same database, and its outage may correctly park an event.
        if handler != Handler::Charging {
            candidates.extend([Target::Database, Target::Link(random.index(workers))]);
        }
        candidates.push(Target::Group);
        candidates.retain(|target| Some(*target) != required);
        let mut targets: Vec<_> = required.into_iter().collect();
        let count = random.pick(&[2, 3]);
        while targets.len() < count {
            targets.push(candidates.swap_remove(random.index(candidates.len())));
        }
        let faults = targets.into_iter().map(|target| ScheduledFault {
            kind: target.draw_fault(random),
            delay_ms: random.below(1_500),
            duration_ms: random.between(2_000, 8_000),
        });
        Self { faults: faults.collect(), pause_ms: random.between(500, 4_000) }
    }
}

impl Target {
    fn draw_fault(self, random: &mut Random) -> FaultKind {
        use FaultKind as Kind;
        match self {
            Self::Group => Kind::JoinAndLeave,
            // One process survives the whole seed, because a restart would hide a stall.
            Self::Worker(0) => Kind::FreezeWorker(0),
            Self::Worker(n) => {
                random.pick(&[Kind::KillWorker(n), Kind::StopWorker(n), Kind::FreezeWorker(n)])
            }
            Self::Broker => random.pick(&[Kind::KillBroker, Kind::FreezeBroker]),
            Self::Database => {
                random.pick(&[Kind::CrashDatabase, Kind::FreezeDatabase, Kind::TerminateBackends])
            }
            Self::Link(n) => random.pick(&[Kind::SilenceLink(n), Kind::HalfOpenLink(n), Kind::CutCommits(n)]),
        }
    }
}

impl FaultKind {
    /// The worker whose database link this fault needs.
    pub fn link(self) -> Option<usize> {
        match self {
            Self::SilenceLink(worker) | Self::HalfOpenLink(worker) | Self::CutCommits(worker) => Some(worker),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Several known faults show only with the default order, assignment strategy or groups.
    #[test]
    fn the_first_seeds_meet_their_themes_with_default_options() {
        let first = |theme| {
            let seed = (1..=13).find(|seed| Theme::of(*seed, &[]) == theme).expect("every theme comes early");
            Plan::draw(seed, theme)
        };
        for theme in [Theme::PartialOutage, Theme::SwallowingTrigger, Theme::UncleanElections] {
            assert_eq!(first(theme).handler, Handler::Defaults, "{theme:?}");
        }
        std::assert_matches!(first(Theme::UncleanElections).protocol, Protocol::Eager);
        assert!(first(Theme::SeveralHandlers).receipts);
    }
}
