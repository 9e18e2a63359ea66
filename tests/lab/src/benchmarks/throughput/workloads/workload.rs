//! The workloads and their messages.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use shipped::Deposit;

use crate::benchmarks::feed::{ACCOUNTS, AMOUNT, PARTITIONS};

/// The messages of a topic, and the deployment that consumes them.
#[derive(Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    pub accounts: i64,
    pub partitions: i32,
    pub processes: usize,
    /// Handler connections, over all processes.
    pub connections: usize,
    /// Whether a proxy adds a millisecond to each database round trip.
    pub is_remote: bool,
    /// How long the handler sleeps for each message.
    pub pause_ms: u64,
    rows: Rows,
    rejects_percent: u64,
    duplicates_percent: u64,
}

/// The accounts that a message updates.
#[derive(Clone, Copy, PartialEq)]
enum Rows {
    /// A random one that no other partition updates.
    Own,
    OneRandom,
    TwoRandom,
}

const WALLET: Workload = Workload {
    name: "wallet",
    accounts: ACCOUNTS,
    partitions: PARTITIONS,
    processes: 1,
    connections: 6,
    is_remote: false,
    pause_ms: 0,
    rows: Rows::Own,
    rejects_percent: 0,
    duplicates_percent: 0,
};
const TRANSFERS: Workload = Workload { name: "transfers", accounts: 1_000, rows: Rows::TwoRandom, ..WALLET };
const HOT_ROWS: Workload = Workload { name: "hot_rows", accounts: 4, rows: Rows::OneRandom, ..WALLET };
const SLOW: Workload = Workload { name: "slow_transfers", accounts: 200, pause_ms: 2, ..TRANSFERS };

pub const WORKLOADS: [Workload; 12] = [
    WALLET,
    Workload { name: "spare_connections", connections: 12, ..WALLET },
    TRANSFERS,
    HOT_ROWS,
    SLOW,
    Workload { name: "rejects", rejects_percent: 1, ..WALLET },
    Workload { name: "duplicates", duplicates_percent: 30, ..WALLET },
    Workload { name: "round_trip", is_remote: true, ..WALLET },
    Workload { name: "partitions", partitions: 120, ..WALLET },
    Workload { name: "transfers_3", processes: 3, ..TRANSFERS },
    Workload { name: "hot_rows_3", processes: 3, ..HOT_ROWS },
    Workload { name: "slow_transfers_3", processes: 3, ..SLOW },
];

impl Workload {
    /// Returns the event at a position of the topic. A duplicate repeats an earlier event of its partition.
    pub fn event(&self, partition: i32, offset: i64) -> Deposit {
        let number = (offset * i64::from(self.partitions) + i64::from(partition)).unsigned_abs();
        if offset > 0 && draw(number, "duplicate") % 100 < self.duplicates_percent {
            return self.event(partition, below(draw(number, "original"), offset));
        }
        let (account, partitions) = (below(draw(number, "to"), self.accounts), i64::from(self.partitions));
        Deposit {
            number,
            account: if self.rows == Rows::Own {
                account - account % partitions + i64::from(partition)
            } else {
                account
            },
            amount: if draw(number, "reject") % 100 < self.rejects_percent { -AMOUNT } else { AMOUNT },
            from: (self.rows == Rows::TwoRandom).then(|| below(draw(number, "from"), self.accounts)),
        }
    }
}

/// Returns a pseudo-random number that depends only on the arguments.
pub fn draw(number: u64, purpose: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (number, purpose).hash(&mut hasher);
    hasher.finish()
}

fn below(number: u64, end: i64) -> i64 {
    number.cast_signed().rem_euclid(end)
}
