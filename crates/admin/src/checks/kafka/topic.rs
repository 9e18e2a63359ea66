use super::{Size, TopicFacts, settings};
use crate::checks::Finding;
use handstamp_kafka::dlq_topic;

pub(super) fn evaluate(facts: &TopicFacts, features: &str) -> Vec<Finding> {
    let topic = &facts.name;
    let Some(size) = facts.size else {
        return vec![Finding::danger(
            "topic",
            format!("topic `{topic}` does not exist"),
            "a consumer is registered for it: its worker refuses to start",
            format!(
                "Create it with `kafka-topics.sh --bootstrap-server \"$KAFKA_BROKERS\" --create --topic {topic}`, or start the worker to register \
                 its current topics"
            ),
        )];
    };
    let partitions = size.partitions;
    let mut findings =
        vec![Finding::ok("topic", format!("topic `{topic}` exists"), format!("partitions: {partitions}"))];
    match &facts.settings {
        Err(error) => findings.push(Finding::warning(
            "topic_settings",
            format!("the settings of topic `{topic}`"),
            format!("they were not checked: {error}"),
            format!("Check that this client has DESCRIBE_CONFIGS on topic `{topic}`"),
        )),
        Ok(found) => findings.extend(settings::evaluate(topic, found, size, features)),
    }
    findings.push(copies(facts, size));
    findings
}

/// Checks the dead-letter topic, which only workers with `copy_dead_letters()` need.
fn copies(facts: &TopicFacts, size: Size) -> Finding {
    const CHECK: &str = "dead_letter_topic";
    let partitions = size.partitions;
    let name = match dlq_topic(&facts.name) {
        Ok(name) => name,
        Err(error) => {
            return Finding::warning(
                CHECK,
                format!("the name of topic `{}` is too long for the `.dlq` suffix", facts.name),
                format!("dead letters are stored in the database, but cannot be copied to Kafka: {error}"),
                "Use `handstamp dlq list`, and remove `copy_dead_letters()`",
            );
        }
    };
    match facts.copies {
        None => Finding::ok(
            CHECK,
            format!("topic `{name}` does not exist, or this client cannot describe it"),
            "dead letters are stored in the database; only `copy_dead_letters()` needs this topic",
        ),
        Some(copies) if copies.partitions < partitions => Finding::warning(
            CHECK,
            format!("topic `{name}` has {} partitions, `{}` has {partitions}", copies.partitions, facts.name),
            "a tool that replays copies by partition number would send message keys to the wrong partitions",
            format!(
                "Run `kafka-topics.sh --bootstrap-server \"$KAFKA_BROKERS\" --alter --topic {name} --partitions {partitions}`"
            ),
        ),
        Some(_) => Finding::ok(CHECK, format!("topic `{name}` exists"), "dead letters can be copied there"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Severity::{self, Danger, Ok, Warning};

    const FEATURES: &str = "gzip,snappy,lz4,zstd";

    fn facts() -> TopicFacts {
        let size = Some(Size { partitions: 3, replication: 3 });
        TopicFacts {
            name: "deposits".to_owned(),
            size,
            settings: Result::Ok(super::super::Settings::new()),
            copies: size,
        }
    }

    fn severity(check: &str, facts: &TopicFacts) -> Option<Severity> {
        evaluate(facts, FEATURES)
            .into_iter()
            .find(|finding| finding.check == check)
            .map(|finding| finding.severity)
    }

    #[test]
    fn a_missing_topic_is_the_only_finding() {
        let gone = TopicFacts { size: None, ..facts() };
        assert_eq!((severity("topic", &gone), evaluate(&gone, FEATURES).len()), (Some(Danger), 1));
        assert_eq!(severity("topic", &facts()), Some(Ok));
    }

    #[test]
    fn the_dead_letter_topic_is_checked() {
        let with = |copies| TopicFacts { copies, ..facts() };
        assert_eq!(severity("dead_letter_topic", &with(None)), Some(Ok));
        let fewer = Some(Size { partitions: 2, replication: 1 });
        assert_eq!(severity("dead_letter_topic", &with(fewer)), Some(Warning));
        let long = TopicFacts { name: "t".repeat(246), ..with(None) };
        assert_eq!(severity("dead_letter_topic", &long), Some(Warning));
        let longest = TopicFacts { name: "t".repeat(245), ..with(None) };
        assert_eq!(severity("dead_letter_topic", &longest), Some(Ok));
    }

    #[test]
    fn unreadable_settings_are_a_warning() {
        let facts = TopicFacts { settings: Err("Topic authorization failed".to_owned()), ..facts() };
        assert_eq!(severity("topic_settings", &facts), Some(Warning));
    }
}
