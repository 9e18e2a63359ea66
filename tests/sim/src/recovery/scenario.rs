//! What a seed decides before the run starts.

use std::ops::Range;

use handstamp_flow::{Build, HoldRule, Millis, Order, Prospect, SourceOrder};

use super::incident::Incident;
use crate::random::Random;

/// Traffic outlasts the last fault by more than the longest delay of a scheduled retry.
const TRAFFIC_ENDS: u64 = 65_000;
const FAULTS_END: u64 = 45_000;
/// The time by which every message must be applied: 45 seconds after the traffic ends.
const TIME_LIMIT: u64 = 110_000;

/// A message's place in the traffic. It is also its offset and the id of its dead letter.
pub(super) type MessageId = i64;

#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) sent: u64,
    pub(super) key: u32,
    /// Until then it fails, while others succeed.
    pub(super) repaired: u64,
    pub(super) flaw: Flaw,
    /// By when it must be applied.
    pub(super) deadline: u64,
}

/// What is wrong with a message in an incident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    None,
    Fails,
    Rejected,
    /// The first build cannot read it.
    Unreadable,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) incident: Option<Incident>,
    /// From then on, a worker restarts with the second build.
    pub(super) deploys_from: u64,
    pub(super) order: Order,
    pub(super) workers: u32,
    pub(super) partitions: u32,
    pub(super) slots: usize,
    pub(super) batch_size: usize,
    pub(super) attempts: u32,
    /// Without one, an outage parks every message, as a bad migration does.
    pub(super) circuit_breaker: bool,
    pub(super) retry_after: Option<Millis>,
    pub(super) call_time: u64,
    pub(super) failure_time: u64,
    /// When a worker is killed and restarted, latest first.
    pub(super) kills: Vec<u64>,
    /// When every call fails.
    pub(super) outages: [Range<u64>; 2],
    pub(super) messages: Vec<Message>,
}

impl Scenario {
    pub(super) fn draw(random: &mut Random) -> Self {
        let outages = [1_000, 33_000].map(|start| start..start + random.below(10_000));
        let mut kills: Vec<_> = (0..random.below(3)).map(|_| random.below(FAULTS_END)).collect();
        kills.sort_unstable_by(|one, other| other.cmp(one));
        let bad_rate = random.pick(&[0, 30, 150, 300, 300]);
        // Several messages share each of these causes.
        let repairs =
            [random.below(FAULTS_END), random.below(FAULTS_END), random.below(FAULTS_END), FAULTS_END];
        let mut messages = Vec::new();
        let mut sent = 0;
        while sent < TRAFFIC_ENDS {
            // Bursts form batches, and half of the traffic has key 0.
            sent += if random.chance(500) { 0 } else { random.below(1_600) };
            let key = if random.chance(500) { 0 } else { random.pick(&[1, 2, 3, 4, 5, 6]) };
            // Others have a brief cause of their own.
            let brief = FAULTS_END.min(sent + random.below(4_000));
            let repaired = if random.chance(400) { brief } else { random.pick(&repairs) };
            let repaired = if random.chance(bad_rate) { repaired } else { 0 };
            messages.push(Message { sent, key, repaired, flaw: Flaw::None, deadline: TIME_LIMIT });
        }
        Self {
            incident: None,
            deploys_from: u64::MAX,
            order: random.pick(&[Order::Partition, Order::Partition, Order::Partition, Order::Key]),
            workers: random.pick(&[1, 2, 3]),
            partitions: random.pick(&[1, 2, 3]),
            slots: random.pick(&[1, 2, 8]),
            batch_size: random.pick(&[1, 1, 4, 100]),
            attempts: random.pick(&[1, 2, 5]),
            circuit_breaker: random.chance(400),
            retry_after: random.chance(300).then_some(Millis(1_500)),
            call_time: random.pick(&[1, 20, 150]),
            failure_time: random.pick(&[1, 50, 300, 700, 1_100]),
            kills,
            outages,
            messages,
        }
    }

    pub(super) fn message(&self, id: MessageId) -> Option<Message> {
        self.messages.get(usize::try_from(id).ok()?).copied()
    }

    pub(super) fn key(&self, id: MessageId) -> u32 {
        self.message(id).expect("it was published").key
    }

    pub(super) fn partition(&self, id: MessageId) -> u32 {
        self.key(id) % self.partitions
    }

    /// Returns what the handler may assume that no other call uses at the same time.
    pub(super) fn unit(&self, id: MessageId) -> u32 {
        if self.order == Order::Key { self.key(id) } else { self.partition(id) }
    }

    /// Returns whether a failed message holds back its key.
    pub(super) fn holds_keys(&self) -> bool {
        self.hold_rule().holds(Prospect::Retry)
    }

    pub(super) fn hold_rule(&self) -> HoldRule {
        HoldRule::of(self.order, false, SourceOrder { has_key: true, is_kept: true })
    }

    /// Returns what can become of a message that this build parks without a retry.
    pub(super) fn refusal(&self, id: MessageId, build: Build) -> Option<Prospect> {
        match self.message(id)?.flaw {
            Flaw::Rejected => Some(Prospect::Hopeless),
            Flaw::Unreadable if build == Build(1) => Some(Prospect::Deploy),
            _ => None,
        }
    }

    pub(super) fn fails(&self, now: u64, id: MessageId) -> bool {
        let is_bad = self.message(id).is_some_and(|message| now < message.repaired);
        is_bad || self.outages.iter().any(|outage| outage.contains(&now))
    }
}
