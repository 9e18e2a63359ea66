use std::time::Duration;

/// The periods of a worker's timers. Tests shorten them.
#[derive(Clone, Copy, Debug)]
pub struct Intervals {
    /// Between updates of gauges and health, and between checks of topic ids and halted partitions.
    pub inspect: Duration,
    /// How long a partition may be idle before its log is probed. Two probes in a row that find lag make a stall.
    pub idle: Duration,
    /// How long retries, failures or a backlog without progress may last before the worker is not ready.
    pub retrying: Duration,
    /// Between polls for requested replays, scheduled retries and pauses.
    pub replay_poll: Duration,
    /// Between polls for stored and enqueued messages.
    pub stored_poll: Duration,
    /// Between probes of a queue's backlog. Messages that wait for `retrying` while no worker is active are a stall.
    pub backlog: Duration,
    /// Between checks of a queue's catch-up time, for jobs without a worker, and for events without a relay.
    pub catch_up: Duration,
    /// Between searches for dead letters whose events were published again.
    pub resent_poll: Duration,
    /// How long running handlers may take to finish at a shutdown or a rebalance.
    pub drain: Duration,
}

impl Default for Intervals {
    fn default() -> Self {
        Self {
            inspect: Duration::from_secs(5),
            idle: Duration::from_secs(15),
            retrying: Duration::from_secs(45),
            replay_poll: Duration::from_secs(2),
            stored_poll: Duration::from_millis(250),
            backlog: Duration::from_secs(10),
            catch_up: Duration::from_secs(30),
            resent_poll: Duration::from_secs(10),
            drain: Duration::from_secs(10),
        }
    }
}
