use std::time::Duration;

use super::{Settings, Size, broker};
use crate::checks::Finding;
use handstamp_core::duration;

const HOUR_MS: i64 = 3_600_000;
/// Three days: how long an outage can go unnoticed over a weekend.
const WEEKEND_MS: i64 = 3 * 24 * HOUR_MS;

/// Checks a topic's settings.
pub(super) fn evaluate(name: &str, settings: &Settings, size: Size, features: &str) -> Vec<Finding> {
    let topic = Topic { name, settings };
    let findings = [
        topic.compacted(),
        topic.retention(),
        topic.retention_bytes(),
        topic.in_sync(size),
        topic.unclean(),
        topic.timestamps(),
        topic.compression(features),
    ];
    findings.into_iter().flatten().collect()
}

struct Topic<'a> {
    name: &'a str,
    settings: &'a Settings,
}

impl Topic<'_> {
    fn value(&self, setting: &str) -> Option<&str> {
        self.settings.get(setting).map(String::as_str)
    }

    fn number(&self, setting: &str) -> Option<i64> {
        self.value(setting)?.parse().ok()
    }

    /// Returns whether `cleanup.policy` includes `word`.
    fn policy(&self, word: &str) -> bool {
        self.value("cleanup.policy").is_some_and(|policy| policy.split(',').any(|one| one.trim() == word))
    }

    fn subject(&self, setting: &str) -> String {
        format!("{setting} = {} of topic `{}`", self.value(setting).unwrap_or("unknown"), self.name)
    }

    fn set(&self, setting: &str) -> String {
        format!(
            "Run `kafka-configs.sh --bootstrap-server \"$KAFKA_BROKERS\" --alter --entity-type topics --entity-name {} --add-config {setting}`",
            self.name
        )
    }

    /// Warns if the topic is compacted.
    fn compacted(&self) -> Option<Finding> {
        self.policy("compact").then(|| {
            let redelivery_note = if self.policy("delete") {
                ""
            } else {
                ", and each message key's latest record can be redelivered indefinitely"
            };
            Finding::warning(
                "cleanup_policy",
                self.subject("cleanup.policy"),
                format!("compaction can delete a record before it is applied{redelivery_note}"),
                self.set("cleanup.policy=delete"),
            )
        })
    }

    /// Checks `retention.ms`. Returns `None` unless the cleanup policy includes `delete`.
    fn retention(&self) -> Option<Finding> {
        const CHECK: &str = "retention";
        self.policy("delete").then_some(())?;
        let milliseconds = self.number("retention.ms")?;
        let subject = self.subject("retention.ms");
        let Ok(long) = u64::try_from(milliseconds) else {
            return Some(Finding::ok(
                CHECK,
                subject,
                "records are retained indefinitely; the stored progress identifies processed offsets",
            ));
        };
        let time = duration::exact(Duration::from_millis(long));
        let redelivery = format!(
            "records can be redelivered for {time}, so event keys must be retained for longer (see `handstamp \
             window --redelivery \"{time}\"`)"
        );
        Some(if milliseconds < HOUR_MS {
            Finding::danger(
                CHECK,
                subject,
                format!("records that are not consumed within {time} are deleted and never applied"),
                self.set("retention.ms=604800000"),
            )
        } else if milliseconds < WEEKEND_MS {
            Finding::warning(
                CHECK,
                subject,
                format!("an outage of more than {time} loses messages; {redelivery}"),
                self.set("retention.ms=604800000"),
            )
        } else {
            Finding::ok(CHECK, subject, redelivery)
        })
    }

    fn retention_bytes(&self) -> Option<Finding> {
        const CHECK: &str = "retention_bytes";
        let bytes = self.number("retention.bytes")?;
        let subject = self.subject("retention.bytes");
        Some(if bytes < 0 {
            Finding::ok(CHECK, subject, "records are not deleted by size")
        } else {
            Finding::warning(
                CHECK,
                subject,
                "a burst of records can delete older ones before they are applied, whatever their age",
                self.set("retention.bytes=-1"),
            )
        })
    }

    /// Checks how many replicas must store a record before it is acknowledged.
    fn in_sync(&self, Size { replication, .. }: Size) -> Option<Finding> {
        const CHECK: &str = "min_insync_replicas";
        let minimum = usize::try_from(self.number("min.insync.replicas")?).ok()?;
        let subject = format!("{}, of {replication} replicas", self.subject("min.insync.replicas"));
        Some(if minimum > replication {
            Finding::danger(
                CHECK,
                subject,
                "producers with `acks=all` cannot write: the topic has too few replicas",
                self.set(&format!("min.insync.replicas={}", replication.saturating_sub(1).max(1))),
            )
        } else if replication == 1 {
            Finding::warning(
                CHECK,
                subject,
                "one disk failure loses acknowledged records",
                "Give the topic more replicas (`kafka-reassign-partitions.sh`), and `min.insync.replicas=2`",
            )
        } else if minimum == 1 {
            Finding::warning(
                CHECK,
                subject,
                "a record can be acknowledged by one replica and lost with it",
                self.set("min.insync.replicas=2"),
            )
        } else if minimum == replication {
            Finding::warning(
                CHECK,
                subject,
                "producers stop as soon as one broker is down",
                self.set(&format!("min.insync.replicas={}", replication - 1)),
            )
        } else {
            Finding::ok(CHECK, subject, "the topic tolerates the loss of one broker")
        })
    }

    fn unclean(&self) -> Option<Finding> {
        const CHECK: &str = "unclean_leader_election";
        let value = self.value("unclean.leader.election.enable")?;
        let subject = self.subject("unclean.leader.election.enable");
        Some(if value == "true" {
            Finding::danger(
                CHECK,
                subject,
                "an out-of-sync replica can become leader, which loses acknowledged records and reuses \
                 their offsets",
                self.set("unclean.leader.election.enable=false"),
            )
        } else {
            Finding::ok(CHECK, subject, "only in-sync replicas can become leader")
        })
    }

    /// Checks the source of record timestamps. Retention depends on them, and a producer can set any value.
    fn timestamps(&self) -> Option<Finding> {
        const CHECK: &str = "timestamps";
        let kind = self.value("message.timestamp.type")?;
        let subject = self.subject("message.timestamp.type");
        let unbounded = self.number("message.timestamp.after.max.ms") == Some(i64::MAX);
        Some(if kind == "LogAppendTime" {
            Finding::ok(CHECK, subject, "retention uses the broker's clock")
        } else if unbounded {
            Finding::warning(
                CHECK,
                subject,
                "retention uses unchecked producer timestamps: a future timestamp keeps its whole segment \
                 available for redelivery",
                self.set("message.timestamp.after.max.ms=3600000"),
            )
        } else {
            Finding::ok(CHECK, subject, "retention uses producer timestamps, and future ones are rejected")
        })
    }

    fn compression(&self, features: &str) -> Option<Finding> {
        let codec = self.value("compression.type")?;
        let plain = ["producer", "uncompressed", "none"].contains(&codec);
        (!plain && !broker::has(features, codec)).then(|| {
            Finding::danger(
                "compression",
                self.subject("compression.type"),
                "this build lacks the codec and cannot read the topic",
                "Build with the features `libz` and `zstd` of the Kafka client, as handstamp's Cargo.toml does",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Severity::{self, Danger, Ok, Warning};

    /// Returns the severity of one check for a topic with these settings.
    fn severity(check: &str, settings: &[(&str, &str)], replication: usize) -> Option<Severity> {
        let policy = [("cleanup.policy", "delete")];
        let settings = policy.iter().chain(settings);
        let settings = settings.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let size = Size { partitions: 3, replication };
        let findings = evaluate("deposits", &settings, size, "gzip,snappy,lz4");
        findings.into_iter().find(|finding| finding.check == check).map(|finding| finding.severity)
    }

    #[test]
    fn short_retention_is_reported() {
        for (milliseconds, expected) in [
            ("-1", Ok),
            ("604800000", Ok),
            ("259200000", Ok),
            ("259199999", Warning),
            ("3600000", Warning),
            ("3599999", Danger),
        ] {
            let settings = [("retention.ms", milliseconds)];
            assert_eq!(severity("retention", &settings, 3), Some(expected), "{milliseconds}");
        }
    }

    #[test]
    fn a_compacted_topic_skips_the_retention_check() {
        for (policy, retention) in [("compact", None), ("compact,delete", Some(Danger))] {
            let settings = [("cleanup.policy", policy), ("retention.ms", "1")];
            assert_eq!(severity("cleanup_policy", &settings, 3), Some(Warning), "{policy}");
            assert_eq!(severity("retention", &settings, 3), retention, "{policy}");
        }
    }

    #[test]
    fn retention_by_size_is_a_warning() {
        assert_eq!(severity("retention_bytes", &[("retention.bytes", "-1")], 3), Some(Ok));
        assert_eq!(severity("retention_bytes", &[("retention.bytes", "1")], 3), Some(Warning));
    }

    #[test]
    fn min_insync_replicas_is_compared_with_the_replica_count() {
        for (minimum, replication, expected) in [
            ("2", 3, Ok),
            ("1", 3, Warning),
            ("3", 3, Warning),
            ("1", 1, Warning),
            ("2", 1, Danger),
            ("4", 3, Danger),
        ] {
            let settings = [("min.insync.replicas", minimum)];
            let found = severity("min_insync_replicas", &settings, replication);
            assert_eq!(found, Some(expected), "{minimum} of {replication}");
        }
    }

    #[test]
    fn unclean_leader_election_is_a_danger() {
        let severity =
            |value| severity("unclean_leader_election", &[("unclean.leader.election.enable", value)], 3);
        assert_eq!((severity("true"), severity("false")), (Some(Danger), Some(Ok)));
    }

    #[test]
    fn unbounded_future_timestamps_are_a_warning() {
        let largest = i64::MAX.to_string();
        for (kind, after, expected) in [
            ("CreateTime", &*largest, Warning),
            ("CreateTime", "3600000", Ok),
            ("LogAppendTime", &*largest, Ok),
        ] {
            let settings = [("message.timestamp.type", kind), ("message.timestamp.after.max.ms", after)];
            assert_eq!(severity("timestamps", &settings, 3), Some(expected), "{kind} {after}");
        }
    }

    #[test]
    fn an_unsupported_codec_is_a_danger() {
        let severity = |codec| severity("compression", &[("compression.type", codec)], 3);
        assert_eq!((severity("zstd"), severity("gzip"), severity("producer")), (Some(Danger), None, None));
    }
}
