//! Decides whose cluster and partitioner an outbox uses: those of the first worker that publishes.

/// A destination's route in the database.
#[derive(Clone, Debug)]
pub struct StoredRoute {
    pub route: String,
    /// Whether an operator or a worker that publishes chose it. Otherwise it is only that of the first relay.
    pub is_claimed: bool,
    /// The route of a running relay that disagrees.
    pub other: Option<String>,
}

/// What a relay does about the stored route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteDecision {
    Send,
    /// Store the relay's own route as claimed.
    Claim,
    /// Send nothing, and stop the relays with this route too, because the events may be anyone's.
    Contest(String),
    /// Send nothing, because of this other route.
    Wait(String),
}

impl StoredRoute {
    #[must_use]
    pub fn decide(self, own: &str, has_published: bool) -> RouteDecision {
        match (self.is_claimed, self.route == own) {
            (true, true) => RouteDecision::Send,
            (true, false) => RouteDecision::Wait(self.route),
            (false, _) if has_published => RouteDecision::Claim,
            (false, true) => self.other.map_or(RouteDecision::Send, RouteDecision::Wait),
            (false, false) => RouteDecision::Contest(self.route),
        }
    }
}

/// Returns whether the relay of a process that has not published may send overdue events. They are its own, from before a
/// restart, or it sends them as their own relay would. `names_own_cluster` says whether one was written for its cluster.
#[must_use]
pub fn standby_sends(stored: Option<StoredRoute>, own: &str, names_own_cluster: bool) -> bool {
    stored.map_or(names_own_cluster, |stored| stored.decide(own, false) == RouteDecision::Send)
}
