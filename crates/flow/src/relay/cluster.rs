//! Decides which events were written for a relay's Kafka cluster.
//!
//! An event names the cluster id of the worker that wrote it. Before its broker has answered, a worker knows only its
//! bootstrap servers, so relays record which id each address leads to.

use std::collections::BTreeSet;

/// Returns the cluster id in a route, which is `partitioner@cluster`.
#[must_use]
pub fn cluster_of(route: &str) -> &str {
    route.split_once('@').map_or("", |(_, cluster)| cluster)
}

/// Removes the line breaks from bootstrap servers, which Kafka's client accepts, as at the end of a file.
#[must_use]
pub fn on_one_line(address: &str) -> String {
    address.replace(['\n', '\r'], "")
}

/// A cluster's id, and the addresses that lead to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNames(Vec<String>);

/// What a relay does with an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Send,
    /// Refuse it, because it belongs to another cluster.
    Foreign,
    /// Leave it, because it follows a foreign event with its topic and key.
    Blocked,
}

impl ClusterNames {
    /// Returns the line that records where an address leads.
    #[must_use]
    pub fn line(route: &str, address: &str) -> String {
        format!("{} {}\n", cluster_of(route), on_one_line(address))
    }

    /// Collects the names of a route's cluster from the recorded lines.
    #[must_use]
    pub fn new(route: &str, lines: &str) -> Self {
        let id = cluster_of(route);
        let addresses = lines.lines().filter_map(|line| line.strip_prefix(id)?.strip_prefix(' '));
        Self(addresses.chain([id]).map(str::to_owned).collect())
    }

    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(&on_one_line(name))
    }

    /// Decides about a round's events, each given as its cluster and its ordering key.
    pub fn admit<'a, K: Ord>(
        &self,
        events: impl Iterator<Item = (Option<&'a str>, Option<K>)>,
    ) -> Vec<Admission> {
        let mut blocked = BTreeSet::new();
        let admit = |(cluster, key): (Option<&str>, Option<K>)| {
            if key.as_ref().is_some_and(|key| blocked.contains(key)) {
                Admission::Blocked
            } else if cluster.is_some_and(|cluster| !self.contains(cluster)) {
                blocked.extend(key);
                Admission::Foreign
            } else {
                Admission::Send
            }
        };
        events.map(admit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Blocked, Foreign, Send};
    use super::*;

    #[test]
    fn an_address_with_line_breaks_is_recognised() {
        for address in ["a:9092\n", "a:9092\r\n", "a:9092,\nb:9092"] {
            let line = ClusterNames::line("murmur2@one", address);
            assert!(ClusterNames::new("murmur2@one", &line).contains(address), "{address:?}");
        }
    }

    #[test]
    fn a_foreign_event_is_refused_and_blocks_only_its_key() {
        let lines =
            ClusterNames::line("murmur2@one", "a:9092") + &ClusterNames::line("murmur2@one2", "b:9092");
        let (events, expected): (Vec<_>, Vec<_>) = [
            ((Some("one"), Some(1)), Send),
            ((Some("a:9092"), Some(1)), Send),
            ((Some("b:9092"), Some(1)), Foreign),
            ((Some("one"), Some(1)), Blocked),
            ((Some("one2"), None), Foreign),
            ((Some("one"), None), Send),
            ((None, Some(2)), Send),
        ]
        .into_iter()
        .unzip();
        assert_eq!(ClusterNames::new("consistent@one", &lines).admit(events.into_iter()), expected);
    }
}
