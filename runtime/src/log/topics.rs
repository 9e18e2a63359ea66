//! The topics that a worker reads: by name, or all that match a pattern.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use regex_lite::Regex;

use super::config::Subscription;
use super::retention::{self, ExcludedTopic};
use crate::error::WorkerError;
use handstamp_inbox::api::Store;
use handstamp_inbox::api::handler::StartAt;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_kafka::{self as kafka, Kafka, NotReady};
use handstamp_ops::health::Warning;

/// Kafka's maximum length for a topic name.
const MAX_NAME_LENGTH: usize = 249;

/// Returns the reason if `topic` is neither a valid topic name nor a valid pattern.
pub(super) fn unusable(topic: &str) -> Option<String> {
    let stray = |byte: &u8| !(byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'));
    if topic.starts_with('^') {
        return Regex::new(topic)
            .err()
            .map(|error| format!("`{topic}` is not a valid topic pattern: {error}"));
    }
    let why = if topic.is_empty() || topic == "." || topic == ".." {
        "the name is empty".to_owned()
    } else if topic.len() > MAX_NAME_LENGTH {
        "it is longer than 249 bytes".to_owned()
    } else if topic.as_bytes().iter().any(stray) {
        let why = "a name may contain only letters, digits, `.`, `_` and `-`";
        let is_pattern = topic.contains(['*', '+', '?', '[', '(', '|', '\\']);
        match Regex::new(topic) {
            Ok(_) if is_pattern => format!("{why}, and a pattern begins with `^`: write `^{topic}`"),
            _ => why.to_owned(),
        }
    } else {
        return None;
    };
    Some(format!("`{topic}` is not a valid Kafka topic name: {why}"))
}

/// Topics on the brokers that match a pattern.
pub(super) type Matching = BTreeSet<Arc<str>>;

/// A worker's subscriptions, before patterns are expanded.
pub(super) struct Patterns<'a, DB: Store> {
    subscriptions: &'a [Subscription<DB>],
}

impl<'a, DB: Store> Patterns<'a, DB> {
    /// # Errors
    /// Returns `Configuration` if a pattern is combined with `start_at = latest`, which would skip the first records of
    /// topics created later.
    pub(super) fn new(subscriptions: &'a [Subscription<DB>]) -> Result<Self, WorkerError> {
        let skips = |subscription: &&Subscription<DB>| {
            subscription.by_pattern && subscription.consumer.options().start_at == StartAt::Latest
        };
        match subscriptions.iter().find(skips) {
            Some(subscription) => Err(WorkerError::Configuration(format!(
                "`{}` reads the topics that match `{}` with `start_at = latest`, and would skip the first \
                 records of topics created later: remove `start_at`, or name the topics",
                subscription.consumer.name(),
                subscription.topic
            ))),
            None => Ok(Self { subscriptions }),
        }
    }

    fn patterns(&self) -> impl Iterator<Item = &Arc<str>> {
        self.subscriptions
            .iter()
            .filter(|subscription| subscription.by_pattern)
            .map(|subscription| &subscription.topic)
    }

    /// Returns the topics that match any pattern. Contacts the brokers only if there is a pattern.
    pub(super) async fn matching(&self, kafka: &Kafka) -> Result<Matching, WorkerError> {
        let patterns: Vec<_> = self.patterns().filter_map(|pattern| Regex::new(pattern).ok()).collect();
        if patterns.is_empty() {
            return Ok(BTreeSet::new());
        }
        let kafka = kafka.clone();
        let names = kafka::spawn_detached(move || kafka::topic_names(&kafka))
            .await
            .map_err(|panic| WorkerError::Internal(panic.to_string()))?;
        let names = names.map_err(|not_ready| match not_ready {
            NotReady::Misconfigured(text) => WorkerError::Configuration(text),
            NotReady::Unavailable(text) => WorkerError::Kafka(text),
        })?;
        let matching = names.into_iter().filter(|name| patterns.iter().any(|pattern| matches(pattern, name)));
        Ok(matching.map(Arc::from).collect_set())
    }

    /// Expands patterns into one subscription per handler and topic, even if several patterns match that topic.
    pub(super) fn on(&self, matching: &Matching) -> Vec<Subscription<DB>> {
        let named = self.subscriptions.iter().filter(|subscription| !subscription.by_pattern);
        let mut subscriptions: Vec<_> =
            named.map(|subscription| subscription.on(&subscription.topic)).collect();
        for subscription in self.subscriptions.iter().filter(|subscription| subscription.by_pattern) {
            let Ok(pattern) = Regex::new(&subscription.topic) else { continue };
            for topic in matching.iter().filter(|topic| matches(&pattern, topic)) {
                let is_same = |other: &Subscription<DB>| {
                    other.topic == *topic && other.consumer.name() == subscription.consumer.name()
                };
                if !subscriptions.iter().any(is_same) {
                    subscriptions.push(subscription.on(topic));
                }
            }
        }
        subscriptions
    }

    /// Returns a warning for each pattern that no topic matches.
    pub(super) fn unmatched(&self, matching: &Matching) -> Vec<Warning> {
        let is_matched = |pattern: &str| {
            Regex::new(pattern).is_ok_and(|regex| matching.iter().any(|t| matches(&regex, t)))
        };
        let unmatched = self.subscriptions.iter().filter(|own| own.by_pattern && !is_matched(&own.topic));
        unmatched
            .map(|own| Warning::UnmatchedPattern {
                consumer: own.consumer.name(),
                pattern: own.topic.to_string(),
            })
            .collect()
    }

    /// Waits until the set of matching topics changes or an excluded topic becomes readable, and returns the current
    /// set. Ignores broker errors. Never completes if there is no pattern.
    pub(super) async fn changed(
        &self,
        kafka: &Kafka,
        matching: &Matching,
        excluded: &[ExcludedTopic<DB>],
    ) -> Matching {
        if self.patterns().next().is_none() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(kafka.refresh_interval().max(Duration::from_millis(100))).await;
            match self.matching(kafka).await {
                Ok(now) if now != *matching || retention::fits_any(excluded, kafka).await => return now,
                _ => {}
            }
        }
    }
}

/// Matches a topic, excluding Kafka's internal topics and dead-letter topics. Reading the latter would make a failing
/// message loop indefinitely.
pub(super) fn matches(pattern: &Regex, topic: &str) -> bool {
    !topic.starts_with("__") && topic.strip_suffix(".dlq").is_none() && pattern.is_match(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c17_a_pattern_needs_a_caret_and_skips_dead_letter_and_internal_topics() {
        let topics = ["orders.eu", "orders.us", "orders.eu.dlq", "orders-old", "__consumer_offsets"];
        let matched = |pattern: &str| {
            assert_eq!(unusable(pattern), None);
            let pattern = Regex::new(pattern).unwrap();
            topics.into_iter().filter(|topic| matches(&pattern, topic)).collect::<Vec<_>>()
        };
        assert_eq!(matched(r"^orders\..*"), ["orders.eu", "orders.us"]);
        assert_eq!(matched("^orders."), ["orders.eu", "orders.us", "orders-old"]);
        assert_eq!(matched("^"), ["orders.eu", "orders.us", "orders-old"]);
        assert!(unusable("^(").unwrap().contains("is not a valid topic pattern"));
        assert!(unusable(r"orders\..*").unwrap().contains(r"write `^orders\..*`"));
    }

    #[test]
    fn invalid_topic_names_are_rejected() {
        for name in ["", ".", "..", r"orders\..*", "a b", "a/b", "ä"] {
            assert!(unusable(name).is_some(), "{name}");
        }
        assert!(unusable(&"a".repeat(250)).is_some());
        for name in ["orders.eu", "orders-old_2", "__consumer_offsets", "...", &"a".repeat(249)] {
            assert_eq!(unusable(name), None);
        }
    }
}
