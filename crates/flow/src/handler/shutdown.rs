//! Decides whether a running batch may still start its external call.

/// How far a worker's shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownPhase {
    Running,
    /// The stop signal has arrived, and running calls may finish.
    Draining,
    /// The grace period has ended.
    Cancelled,
}

impl ShutdownPhase {
    /// A batch can wait long for a lock or a connection. A call that it started during the grace period could be cut off,
    /// and would then have an unknown outcome.
    #[must_use]
    pub fn allows_new_calls(self) -> bool {
        self == Self::Running
    }
}
