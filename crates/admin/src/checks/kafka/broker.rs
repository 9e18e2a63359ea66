use std::time::Duration;

use super::{BrokerFacts, Settings};
use crate::checks::Finding;
use handstamp_core::duration;
use handstamp_inbox::retention::LONGEST_OUTAGE;

const OUTAGE_MINUTES: u64 = LONGEST_OUTAGE.as_secs() / 60;
/// All compression codecs that Kafka supports.
const CODECS: [&str; 4] = ["gzip", "snappy", "lz4", "zstd"];

pub(super) fn evaluate(facts: &BrokerFacts) -> Vec<Finding> {
    let id = facts.id;
    match &facts.settings {
        Err(error) => vec![Finding::warning(
            "broker_settings",
            format!("the settings of broker {id}"),
            format!("they were not checked: {error}"),
            "Check that this client has DESCRIBE_CONFIGS on the cluster",
        )],
        Ok(settings) => {
            [auto_create(id, settings), offsets_retention(id, settings)].into_iter().flatten().collect()
        }
    }
}

fn auto_create(id: i32, settings: &Settings) -> Option<Finding> {
    const CHECK: &str = "auto_create_topics";
    let value = settings.get("auto.create.topics.enable")?;
    let subject = format!("auto.create.topics.enable = {value} on broker {id}");
    Some(if value == "true" {
        Finding::warning(
            CHECK,
            subject,
            "a producer that misspells a topic creates it with default settings, and no consumer reads it",
            "Set `auto.create.topics.enable=false` in the broker's properties, and restart it",
        )
    } else {
        Finding::ok(CHECK, subject, "a misspelled topic is an error")
    })
}

fn offsets_retention(id: i32, settings: &Settings) -> Option<Finding> {
    const CHECK: &str = "offsets_retention";
    let minutes: u64 = settings.get("offsets.retention.minutes")?.parse().ok()?;
    let time = duration::exact(Duration::from_secs(minutes.saturating_mul(60)));
    let subject = format!("offsets.retention.minutes = {minutes} on broker {id}");
    let covered = format!(
        "Kafka deletes an empty group's offsets after {time}. Workers then resume from the database's \
         progress"
    );
    Some(if minutes < OUTAGE_MINUTES {
        Finding::warning(
            CHECK,
            subject,
            format!("{covered}, but can no longer detect a database restored from an old backup"),
            format!(
                "Set `offsets.retention.minutes={OUTAGE_MINUTES}` or more in the broker's properties, and restart it"
            ),
        )
    } else {
        Finding::ok(CHECK, subject, covered)
    })
}

/// Checks that this build can decompress every codec.
pub(super) fn codecs(features: &str) -> Finding {
    const CHECK: &str = "codecs";
    let missing: Vec<_> = CODECS.into_iter().filter(|codec| !has(features, codec)).collect();
    if missing.is_empty() {
        return Finding::ok(CHECK, "compression codecs", "records in gzip, snappy, lz4 and zstd can be read");
    }
    Finding::danger(
        CHECK,
        format!("this program was built without {}", missing.join(", ")),
        "a batch compressed with a missing codec stalls its partition",
        "Build with the features `libz` and `zstd` of the Kafka client, as handstamp's Cargo.toml does",
    )
}

pub(super) fn has(features: &str, codec: &str) -> bool {
    features.split(',').any(|feature| feature.trim() == codec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Severity::{Danger, Ok, Warning};

    fn broker(name: &str, value: &str) -> BrokerFacts {
        BrokerFacts { id: 1, settings: Result::Ok([(name.to_owned(), value.to_owned())].into()) }
    }

    /// Tested here because integration tests cannot reconfigure their shared broker.
    #[test]
    fn broker_settings_are_checked() {
        for (name, value, severity) in [
            ("auto.create.topics.enable", "true", Warning),
            ("auto.create.topics.enable", "false", Ok),
            ("offsets.retention.minutes", "1440", Warning),
            ("offsets.retention.minutes", "10080", Ok),
        ] {
            let findings = evaluate(&broker(name, value));
            assert_eq!(findings.len(), 1);
            assert_eq!(findings[0].severity, severity, "{name} = {value}");
        }
    }

    #[test]
    fn offset_expiry_mentions_the_stored_progress() {
        for minutes in ["60", "10080"] {
            let findings = evaluate(&broker("offsets.retention.minutes", minutes));
            assert!(findings[0].meaning.contains("the database's progress"), "{findings:?}");
        }
    }

    #[test]
    fn unreadable_settings_are_a_warning() {
        let broker = BrokerFacts { id: 1, settings: Err("Cluster authorization failed".to_owned()) };
        assert_eq!(evaluate(&broker)[0].severity, Warning);
    }

    /// Tested here because real builds include every codec.
    #[test]
    fn a_missing_codec_is_a_danger() {
        assert_eq!(codecs("gzip,snappy,ssl,lz4,zstd").severity, Ok);
        let finding = codecs("gzip,snappy,lz4_x");
        assert_eq!(
            (finding.severity, &*finding.subject),
            (Danger, "this program was built without lz4, zstd")
        );
    }
}
