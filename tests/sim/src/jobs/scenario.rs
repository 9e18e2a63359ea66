//! What a seed decides before the run starts.

use std::ops::Range;

use handstamp_flow::queue::QueueConfig;
use handstamp_flow::waiting::{DispatchOptions, ShareKey};
use handstamp_flow::{Millis, OnFailure, OnUnknown, Order, OrderKey, RetryPolicy};

use super::table::Row;
use super::tenants::Trouble;
use crate::random::Random;

pub(super) const PARK_LIMIT: u32 = 10;
pub(super) const TENANTS: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    /// Every call fails at once.
    Outage,
    /// Every lease fails.
    Leases,
    /// A deploy rejects every job.
    Rejections,
    /// After a deploy, every external call acts, and its write violates a constraint.
    Writes,
    /// Batches wait for a lock before their calls.
    Lock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keys {
    None,
    Unordered,
    Ordered,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) processes: usize,
    pub(super) config: QueueConfig,
    pub(super) options: DispatchOptions,
    pub(super) on_unknown: OnUnknown,
    pub(super) keys: Keys,
    /// Whether the jobs are one group, and so run one at a time in each process.
    pub(super) is_serial: bool,
    /// How many Kafka partitions have dead letters to retry. Each is a group.
    pub(super) partitions: u8,
    pub(super) call_time: u64,
    /// How long rows take to return to the table. A lease can overtake them.
    pub(super) give_back_time: u64,
    /// How much longer a transaction takes in a process that is distant from the database.
    pub(super) distance: u64,
    /// Whether the processes race for each permit. Otherwise a rate limit only makes a few jobs miss theirs.
    pub(super) is_paced: bool,
    /// Set if the jobs have tenants.
    pub(super) trouble: Option<Trouble>,
    pub(super) fault: Fault,
    /// At its end, an operator resumes the consumer.
    pub(super) fault_time: Range<u64>,
}

impl Scenario {
    pub(super) fn draw(random: &mut Random) -> Self {
        use Fault::{Leases, Lock, Outage, Rejections, Writes};

        let fault = random.pick(&[Fault::None, Outage, Outage, Leases, Rejections, Writes, Lock]);
        let is_external = fault == Writes || random.chance(500);
        let (workers, call_time) = if random.chance(60) {
            (200, 2_000)
        } else {
            random.pick(&[(1, 50), (1, 200), (1, 1_200), (4, 100), (4, 1_200)])
        };
        let start = random.below(1_000);
        Self {
            processes: random.pick(&[1, 1, 2]),
            config: QueueConfig {
                max_running: 1,
                batch_size: 1,
                max_messages: 1_000,
                max_bytes: 1 << 20,
                prefetch: Millis(250),
                refill_at: usize::MAX,
                order: Order::None,
                retry: RetryPolicy {
                    attempts: random.pick(&[1, 5, 5]),
                    on_failure: OnFailure::Park,
                    parks_stuck: false,
                },
                park_limit: Some(PARK_LIMIT),
                circuit_breaker: true,
                retries_parked: true,
                is_leased: true,
                chains: true,
                drain: Millis(10_000),
                seed: random.next(),
                unix_time: Millis(0),
            },
            options: DispatchOptions {
                workers,
                poll: Millis(250),
                is_external,
                has_rate_limit: is_external && random.chance(250),
                has_sequence: false,
                tenants: None,
            },
            on_unknown: random.pick(&[OnUnknown::Park, OnUnknown::Retry]),
            keys: random.pick(&[Keys::None, Keys::Unordered, Keys::Ordered]),
            is_serial: false,
            partitions: 0,
            call_time,
            fault,
            fault_time: start..start + random.between(2_000, 8_000),
            give_back_time: 0,
            distance: 0,
            is_paced: false,
            trouble: None,
        }
    }

    /// Decides how the consumer is deployed.
    pub(super) fn deploy(&mut self, random: &mut Random) {
        self.give_back_time = random.pick(&[2, 10, 50]);
        // A transaction has about six round trips, each 1 or 5 ms longer.
        self.distance = random.pick(&[0, 0, 6, 30]);
        if random.chance(250) {
            self.share_slots(random);
        } else if random.chance(100) {
            self.pace(random);
        }
    }

    /// Makes it two processes that could each use every permit of a rate limit.
    fn pace(&mut self, random: &mut Random) {
        (self.options.is_external, self.options.has_rate_limit, self.is_paced) = (true, true, true);
        self.options.workers = random.pick(&[1, 4, 4]);
        // A job whose key orders nothing goes last in that key if it misses its permit.
        self.keys = random.pick(&[Keys::None, Keys::None, Keys::Ordered]);
        (self.processes, self.call_time, self.fault) = (2, 50, Fault::None);
        self.distance = random.pick(&[6, 30, 30]);
    }

    /// Makes it a Kafka handler without `workers`, whose jobs and dead letters use the slots of its records.
    fn share_slots(&mut self, random: &mut Random) {
        (self.options.workers, self.options.has_rate_limit) = (0, false);
        self.config.max_running = random.pick(&[1, 3, 8]);
        // Only `order = none` lets such jobs overlap.
        self.is_serial = self.keys != Keys::Unordered;
        self.partitions = random.pick(&[0, 2]);
    }

    /// Returns how many calls a process may run at once.
    pub(super) fn slots(&self) -> usize {
        self.options.workers.max(self.config.max_running)
    }

    pub(super) fn group(&self, row: &Row) -> Option<OrderKey> {
        row.partition.map(u64::from).or(self.is_serial.then_some(u64::MAX)).map(OrderKey)
    }

    /// Returns when each job is submitted, and its key. One tenant has a backlog, and the others submit now and then.
    pub(super) fn jobs(&self, random: &mut Random) -> Vec<(u64, ShareKey)> {
        let key = |tenant: u8| match self.keys {
            Keys::None => ShareKey::NONE,
            Keys::Unordered => ShareKey::Unordered(tenant.into()),
            Keys::Ordered => ShareKey::Ordered(vec![tenant]),
        };
        let backlog = if self.keys == Keys::Ordered { 20 } else { 60 + 2 * self.slots() };
        let mut jobs = vec![(0, key(0)); backlog];
        let mut now = 0;
        for tenant in (1..TENANTS).cycle().take(16) {
            now += random.pick(&[0, 100, 300, 4_000]);
            jobs.push((now, key(tenant)));
        }
        jobs
    }

    /// Returns when each dead letter's retry is due, and its partition.
    pub(super) fn dead_letters(&self, random: &mut Random) -> Vec<(u64, u8)> {
        (0..self.partitions).cycle().take(12).map(|partition| (random.below(4_000), partition)).collect()
    }

    pub(super) fn fault_of(&self, now: u64, row: &Row) -> Fault {
        self.trouble.map_or(self.fault_at(now), |trouble| trouble.fault(row))
    }

    pub(super) fn call_time_of(&self, row: &Row) -> u64 {
        self.trouble.map_or(self.call_time, |trouble| trouble.call_time(row, self.options.is_external))
    }

    pub(super) fn fault_at(&self, now: u64) -> Fault {
        if self.fault_time.contains(&now) { self.fault } else { Fault::None }
    }
}
