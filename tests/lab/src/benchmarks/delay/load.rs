//! The traffic at one rate, and what it measured.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

/// Messages before the first sample, which open connections and prepare statements.
pub const WARM_UP: u32 = 120;
/// Lets the last message of a rate finish, even if it waits for a regular poll.
pub const PAUSE: Duration = Duration::from_millis(300);

/// The times at which messages are sent, in order.
pub struct Load(pub Vec<Duration>);

impl Load {
    /// Draws each time independently, as unrelated users would. Every run gets the same times.
    pub fn new(rate: u32, seconds: u32) -> Self {
        let time = |number: u32| {
            let mut hasher = DefaultHasher::new();
            (rate, number).hash(&mut hasher);
            Duration::from_micros(hasher.finish() % (u64::from(seconds) * 1_000_000))
        };
        let mut times: Vec<_> = (0..rate * seconds).map(time).collect();
        times.sort_unstable();
        Self(times)
    }
}

pub struct Sample {
    /// Each message's delay.
    pub delays: Vec<Duration>,
    /// PostgreSQL's CPU time.
    pub database_ms: Option<u64>,
}
