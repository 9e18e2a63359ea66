//! What a seed decides before the run starts.

use std::ops::Range;

use handstamp_flow::queue::{HoldLimits, QueueConfig, first_prefetch};
use handstamp_flow::{Millis, OnFailure, Order, OrderKey, RetryPolicy};

use crate::random::Random;

const MAX_MESSAGE_BYTES: usize = 100;
const MAX_HOLD: u64 = 60_000;
/// RabbitMQ's default, under which no combination of faults may lose a message with this few workers.
pub(super) const SAFE_LIMIT: u32 = 21;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Faults {
    DatabaseOutage,
    DownstreamOutage,
    CrashingMessages,
    /// A supervisor keeps killing workers whose handler fails.
    RestartLoop,
    /// Includes kills, disconnects, lost holds and failing writes, which together can defeat a low delivery limit.
    All,
}

/// What the handler does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    Works,
    Slow,
    FailsOnce,
    Fails,
    Rejects,
    BreaksConnection,
    Crashes,
    Malformed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) sent: u64,
    pub(super) unit: Option<OrderKey>,
    pub(super) bytes: usize,
    pub(super) behaviour: Behaviour,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) faults: Faults,
    pub(super) workers: usize,
    pub(super) config: QueueConfig,
    pub(super) limits: HoldLimits,
    /// Whether the broker tells how often it has delivered a message.
    pub(super) counts_deliveries: bool,
    /// Whether the driver recognises the redelivery of a message that it holds.
    pub(super) has_identities: bool,
    /// The delay that a failing handler requests.
    pub(super) retry_after: Option<Millis>,
    pub(super) database_outage: Range<u64>,
    pub(super) downstream_outage: Range<u64>,
    /// How many of 1,000 requests fail.
    fault_rate: u64,
    /// When the faults end.
    pub(super) quiet_from: u64,
    pub(super) messages: Vec<Message>,
}

impl Scenario {
    pub(super) fn draw(random: &mut Random) -> Self {
        use Faults::{All, CrashingMessages, DatabaseOutage, DownstreamOutage, RestartLoop};
        let faults =
            random.pick(&[DatabaseOutage, DownstreamOutage, CrashingMessages, RestartLoop, All, All, All]);
        // The database as a source stores attempts, keeps order itself and has no limits.
        let is_broker = random.chance(850);
        let mut limits = HoldLimits {
            hold: (!is_broker || random.chance(600)).then_some(Millis(30_000)),
            max_hold: (is_broker && random.chance(700)).then_some(Millis(MAX_HOLD)),
            deliveries: (is_broker && random.chance(700)).then(|| random.pick(&[4, 5, 10, SAFE_LIMIT])),
            ..HoldLimits::default()
        };
        let quiet_from = match faults {
            RestartLoop => 2 * MAX_HOLD,
            DatabaseOutage | DownstreamOutage => random.pick(&[1, 3, 10]) * MAX_HOLD,
            CrashingMessages | All => random.pick(&[3_000, 20_000, 2 * MAX_HOLD]),
        };
        let mut outage = |kind| {
            let start = random.below(1_000);
            match faults {
                All if random.chance(400) => start..random.between(start, quiet_from),
                _ if faults == kind || (faults, kind) == (RestartLoop, DownstreamOutage) => start..quiet_from,
                _ => 0..0,
            }
        };
        let (database_outage, downstream_outage) = (outage(DatabaseOutage), outage(DownstreamOutage));
        let blocks = faults == DownstreamOutage && limits.deliveries.is_none() && random.chance(300);
        let config = QueueConfig {
            max_running: random.pick(&[1, 2, 8]),
            batch_size: random.pick(&[1, 4, 100]),
            max_messages: random.pick(&[8, 20, 256]),
            max_bytes: random.pick(&[300, 2_000, 1 << 20]),
            prefetch: Millis(random.pick(&[0, 250])),
            order: random.pick(&[Order::Partition, Order::Key, Order::None]),
            retry: RetryPolicy {
                attempts: random.pick(&[2, 3, 12]),
                on_failure: if blocks { OnFailure::Block } else { OnFailure::Park },
                parks_stuck: true,
            },
            park_limit: (faults == All && random.chance(200)).then_some(2),
            circuit_breaker: !blocks && random.chance(700),
            retries_parked: true,
            refill_at: if is_broker { usize::MAX } else { 2 },
            is_leased: !is_broker,
            chains: true,
            drain: Millis(random.pick(&[1_000, 20_000])),
            seed: random.next(),
            unix_time: Millis(random.below(1 << 40)),
        };
        limits.prefetch = (limits.hold.is_none() && random.chance(700)).then(|| first_prefetch(&config));
        Self {
            faults,
            workers: random.pick(if quiet_from > 3 * MAX_HOLD { &[2, 6] } else { &[1, 1, 2, 2, 3, 6] }),
            config,
            limits,
            counts_deliveries: random.chance(800),
            has_identities: random.chance(600),
            retry_after: random.chance(150).then(|| Millis(random.pick(&[15_000, 2 * MAX_HOLD]))),
            database_outage,
            downstream_outage,
            fault_rate: if faults == All { random.pick(&[0, 20, 100, 300]) } else { 0 },
            quiet_from,
            messages: messages(random, faults, is_broker),
        }
    }

    /// Decides whether a request fails.
    pub(super) fn fails(&self, now: u64, random: &mut Random) -> bool {
        now < self.quiet_from && random.chance(self.fault_rate)
    }
}

fn messages(random: &mut Random, faults: Faults, may_order: bool) -> Vec<Message> {
    use Behaviour::{BreaksConnection, Crashes, Fails, FailsOnce, Malformed, Rejects, Slow, Works};
    let units = if may_order { random.pick(&[0, 0, 1, 3, 10]) } else { 0 };
    let bad_rate = if faults == Faults::All { random.pick(&[0, 50, 200]) } else { 0 };
    let (gap, mut sent, mut messages) = (random.pick(&[1, 100, 1_000]), random.below(1_000), Vec::new());
    // With few messages, most workers are idle.
    let max_messages = if faults == Faults::DatabaseOutage { random.pick(&[1, 40]) } else { 40 };
    for _ in 0..random.between(1, max_messages) {
        sent += random.below(gap);
        let bad = random.pick(&[Slow, FailsOnce, Fails, Rejects, BreaksConnection, Crashes, Malformed]);
        messages.push(Message {
            sent,
            unit: (units > 0 && random.chance(950)).then(|| OrderKey(random.below(units))),
            bytes: random.index(MAX_MESSAGE_BYTES),
            behaviour: if random.chance(bad_rate) { bad } else { Works },
        });
    }
    for _ in 0..if faults == Faults::CrashingMessages { random.pick(&[1, 7]) } else { 0 } {
        let index = random.index(messages.len());
        messages[index].behaviour = Crashes;
    }
    messages
}
