//! The steady loads under which latency is compared.

use crate::benchmarks::feed::PARTITIONS;

/// A steady stream of deposits.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub name: &'static str,
    pub messages_per_second: u64,
    pub partitions: i32,
    /// Whether each request to the database is delayed by 1 ms.
    pub is_remote: bool,
}

pub const LOADS: [Load; 8] = [
    Load::steady("steady_100", 100),
    Load::steady("steady_500", 500),
    Load::steady("steady_2000", 2_000),
    Load::steady("steady_5000", 5_000),
    Load { partitions: 60, ..Load::steady("wide_1000", 1_000) },
    Load { partitions: 60, ..Load::steady("wide_2000", 2_000) },
    Load { is_remote: true, ..Load::steady("remote_500", 500) },
    Load { is_remote: true, ..Load::steady("remote_1000", 1_000) },
];

impl Load {
    pub const fn steady(name: &'static str, messages_per_second: u64) -> Self {
        Self { name, messages_per_second, partitions: PARTITIONS, is_remote: false }
    }

    /// Whether a consumer with one transaction per message keeps up on two cores. If it does not, its latency
    /// measures only the length of the run.
    pub fn is_light(self) -> bool {
        self.messages_per_second <= 500
    }

    pub fn is_wide(self) -> bool {
        self.partitions > PARTITIONS
    }
}
