//! What a seed decides.

use std::fmt;

use handstamp_sim::random::Random;
use serde::Serialize;

use super::Broker;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Seven messages of a burst abort the process.
    CrashLoop,
    /// A version whose handler always fails is restarted more often than any delivery limit allows.
    BadDeploy,
    DependencyOutage,
    DatabaseOutage,
    /// One worker's connections, or all those to one Kafka broker, go silent, and stay half-open.
    SilentConnection,
    /// The same for all workers, and for over a minute.
    SilentBroker,
    /// Two of three nodes are down for over a minute.
    LostMajority,
    /// Every worker is killed twice in the middle of a burst.
    Kills,
    /// A replica that lacks the last three seconds is promoted.
    Failover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Handler {
    Defaults,
    DefaultsKeyed,
}

#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The fault that runs first, alone.
    pub theme: Fault,
    pub handler: Handler,
    /// The source, in the place of Kafka's group protocol.
    protocol: String,
    pub workers: usize,
    pub backlog: u64,
    /// The faults of one wave overlap.
    pub waves: Vec<Vec<Fault>>,
}

impl Plan {
    pub fn draw(seed: u64, broker: &Broker) -> Self {
        use Fault::{
            BadDeploy, CrashLoop, DatabaseOutage, DependencyOutage, Kills, LostMajority, SilentBroker,
            SilentConnection,
        };
        let random = &mut Random::new(seed);
        let last = if broker.is_cluster() { LostMajority } else { DatabaseOutage };
        let themes = [CrashLoop, BadDeploy, SilentBroker, last, Kills];
        let mut faults =
            vec![CrashLoop, BadDeploy, DependencyOutage, DatabaseOutage, SilentConnection, Kills];
        let wave = (0..3).map(|_| faults.swap_remove(random.index(faults.len()))).collect();
        Self {
            theme: themes[usize::try_from(seed.wrapping_sub(1) % 5).expect("themes are few")],
            // A share group keeps no order, so the worker would refuse `order = key`.
            handler: if seed % 2 == 1 || broker.name == "share-groups" {
                Handler::Defaults
            } else {
                Handler::DefaultsKeyed
            },
            protocol: broker.name.clone(),
            workers: random.pick(&[1, 2]),
            backlog: random.between(500, 2_000),
            waves: [Some(wave), broker.can_redeliver().then(|| vec![Fault::Failover])]
                .into_iter()
                .flatten()
                .collect(),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { theme, handler, protocol, workers, backlog, waves } = self;
        write!(f, "{theme:?} then {waves:?}, {handler:?}, {protocol}, workers {workers}, backlog {backlog}")
    }
}
