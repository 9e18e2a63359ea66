//! How long brokers keep the records of topics, and the offsets of groups.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::admin::ResourceSpecifier;

use super::Kafka;
use super::client::{Client, REQUEST_TIMEOUT};
use super::settings::settings;

/// How long the records of a topic are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicRetention {
    /// Records are deleted after this duration.
    Limited(Duration),
    /// Records are not deleted by age.
    Unlimited,
    /// The latest record of each message key is retained indefinitely.
    Compacted,
}

/// Returns the retention of each topic, in order.
pub async fn topic_retention(kafka: &Kafka, topics: &[&str]) -> Vec<Result<TopicRetention, String>> {
    let mut results = Vec::with_capacity(topics.len());
    let client = match Client::admin(kafka) {
        Ok(client) => client,
        Err(error) => return topics.iter().map(|_| Err(error.to_string())).collect(),
    };
    for topic in topics {
        let values = settings(&client, ResourceSpecifier::Topic(topic)).await;
        results.push(values.and_then(|values| TopicRetention::from_settings(&values)));
    }
    results
}

/// Returns how long Kafka retains an empty group's offsets, or `None` if the setting cannot be read.
///
/// The lookup of a broker describes `topic`, or every topic of the cluster if there is none.
pub async fn offsets_retention(kafka: &Kafka, topic: Option<String>) -> Option<Duration> {
    let kafka = kafka.clone();
    let lookup = crate::spawn_detached(move || {
        let client = Client::admin(&kafka).ok()?;
        let broker =
            client.inner().fetch_metadata(topic.as_deref(), REQUEST_TIMEOUT).ok()?.brokers().first()?.id();
        Some((client, broker))
    });
    let (client, broker) = lookup.await.ok()??;
    let values = settings(&client, ResourceSpecifier::Broker(broker)).await.ok()?;
    let minutes: u64 = values.get("offsets.retention.minutes")?.parse().ok()?;
    Some(Duration::from_secs(minutes.saturating_mul(60)))
}

impl TopicRetention {
    /// Derives the retention from a topic's settings.
    pub fn from_settings(settings: &BTreeMap<String, String>) -> Result<Self, String> {
        let value = |name| settings.get(name).map(String::as_str);
        Self::parse(value("cleanup.policy"), value("retention.ms"))
    }

    /// Returns how long the topic keeps a record, if there is a limit.
    #[must_use]
    pub fn limit(self) -> Option<Duration> {
        if let Self::Limited(duration) = self { Some(duration) } else { None }
    }

    /// Parses a topic's `cleanup.policy` and `retention.ms`.
    fn parse(policy: Option<&str>, retention: Option<&str>) -> Result<Self, String> {
        let policy = policy.ok_or("the broker did not return cleanup.policy")?;
        if !policy.split(',').any(|word| word.trim() == "delete") {
            return Ok(Self::Compacted);
        }
        let retention = retention.ok_or("the broker did not return retention.ms")?;
        match retention.trim().parse::<i64>() {
            Ok(milliseconds) => Ok(match u64::try_from(milliseconds) {
                Ok(milliseconds) => Self::Limited(Duration::from_millis(milliseconds)),
                Err(_) => Self::Unlimited,
            }),
            Err(_) => Err(format!("retention.ms is `{retention}`")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_follows_the_cleanup_policy() {
        let week = Ok(TopicRetention::Limited(Duration::from_hours(7 * 24)));
        assert_eq!(TopicRetention::parse(Some("delete"), Some("604800000")), week);
        assert_eq!(TopicRetention::parse(Some("compact, delete"), Some("604800000")), week);
        assert_eq!(TopicRetention::parse(Some("delete"), Some("-1")), Ok(TopicRetention::Unlimited));
        assert_eq!(TopicRetention::parse(Some("compact"), Some("604800000")), Ok(TopicRetention::Compacted));
    }

    #[test]
    fn missing_settings_are_an_error() {
        TopicRetention::parse(None, Some("604800000")).unwrap_err();
        TopicRetention::parse(Some("delete"), None).unwrap_err();
        TopicRetention::parse(Some("delete"), Some("a week")).unwrap_err();
    }
}
