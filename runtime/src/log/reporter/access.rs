//! Tracks whether Kafka denies a consumer access.
//!
//! librdkafka reports a denial once and never reports its end, so each kind is cleared by its own evidence.

use std::time::{Duration, Instant};

use handstamp_kafka::Denial;

#[derive(Debug, Default)]
pub(super) struct AccessTracker {
    /// The latest TLS or authentication failure since a probe succeeded.
    rejection: Option<String>,
    probe_failed: bool,
    is_member: bool,
    topic_denied: bool,
    denied_topics: Vec<String>,
    group_denied_at: Option<Instant>,
}

impl AccessTracker {
    pub(super) fn denied(&mut self, denial: &Denial, now: Instant) {
        match denial {
            Denial::Connection(reason) => self.rejection = Some(reason.clone()),
            Denial::Topic => self.topic_denied = true,
            Denial::Group => self.group_denied_at = Some(now),
        }
    }

    /// Records that the group accepted a join or a commit.
    pub(super) fn group_accepted(&mut self) {
        (self.group_denied_at, self.is_member) = (None, true);
    }

    pub(super) fn group_lost(&mut self) {
        self.is_member = false;
    }

    /// Clears a group denial that the membership has outlasted by a session: heartbeats must be accepted again.
    pub(super) fn expire_group_denial(&mut self, now: Instant, session_timeout: Duration) {
        self.group_denied_at
            .take_if(|at| self.is_member && now.saturating_duration_since(*at) > session_timeout);
    }

    pub(super) fn probe_failed(&mut self) {
        self.probe_failed = true;
    }

    /// Records a metadata response, along with the topics that the client is not fetching successfully.
    pub(super) fn probe_succeeded(&mut self, unreadable: Vec<String>) {
        (self.rejection, self.probe_failed) = (None, false);
        self.topic_denied &= !unreadable.is_empty();
        self.denied_topics = if self.topic_denied { unreadable } else { Vec::new() };
    }

    /// Describes each current denial.
    pub(super) fn errors(&self) -> impl Iterator<Item = String> {
        // One failed handshake, as during a broker restart, does not count while requests succeed.
        let connection = self.rejection.clone().filter(|_| self.probe_failed);
        let topics = self
            .denied_topics
            .iter()
            .map(|topic| format!("not authorized to read topic `{topic}`: grant READ on it"));
        connection.into_iter().chain(topics).chain(self.group_denied_at.map(|_| Denial::Group.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_and_isolated_rejections_are_not_denials() {
        let mut access = AccessTracker::default();
        access.denied(&Denial::Connection("rejected".to_owned()), Instant::now());
        assert_eq!(access.errors().count(), 0);
        access.probe_succeeded(vec!["not fetched yet".to_owned()]);
        access.probe_failed();
        assert_eq!(access.errors().count(), 0);
    }

    #[test]
    fn a_group_denial_ends_when_an_idle_member_outlasts_its_session() {
        let (mut access, start, session) =
            (AccessTracker::default(), Instant::now(), Duration::from_secs(45));
        access.group_accepted();
        access.denied(&Denial::Group, start);
        access.expire_group_denial(start + session / 2, session);
        assert_eq!(access.errors().count(), 1);
        access.expire_group_denial(start + session * 2, session);
        assert_eq!(access.errors().count(), 0);
    }
}
