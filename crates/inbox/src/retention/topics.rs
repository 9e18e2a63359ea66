use std::time::Duration;

use super::Window;
use handstamp_core::duration;
pub use handstamp_core::partition::SourceRetention;

/// The result of comparing a consumer's key retention with a topic's retention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetentionCheck {
    /// Keys outlast the topic's records.
    Fine,
    /// The worker can start, but should warn the operator.
    Warning(String),
    /// The worker must not start.
    Refusal(String),
}

/// Checks that a consumer retains keys for at least as long as the topic retains records.
#[must_use]
pub fn evaluate(consumer: &str, topic: &str, window: Window, kept: SourceRetention<'_>) -> RetentionCheck {
    let prefix = format!("consumer `{consumer}` prunes event keys after {}", duration::exact(window.span()));
    let limits = "Redelivered records are still skipped by offset, as late duplicates, but an event that is \
         republished after its event key was pruned is applied a second time";
    match kept {
        SourceRetention::For(span) if window.span() < span => RetentionCheck::Refusal(format!(
            "{prefix}, but topic `{topic}` keeps records for {kept} (retention.ms = {milliseconds}): set \
             `retention = \"{kept}\"` or more on the handler, or lower the topic's retention.ms",
            kept = duration::whole_days(span),
            milliseconds = span.as_millis(),
        )),
        SourceRetention::For(_) => RetentionCheck::Fine,
        SourceRetention::Unlimited => RetentionCheck::Warning(format!(
            "{prefix}, but topic `{topic}` keeps records indefinitely. {limits}"
        )),
        SourceRetention::Compacted => RetentionCheck::Warning(format!(
            "{prefix}, but topic `{topic}` is compacted and keeps the last record of each message key \
             indefinitely. {limits}"
        )),
        SourceRetention::Unknown(why) => RetentionCheck::Warning(format!(
            "{prefix}, and the retention of topic `{topic}` is unknown ({why}); grant DESCRIBE_CONFIGS on \
             the topic, or check that `retention` exceeds its retention.ms"
        )),
    }
}

/// The minimum recommended offset retention for an empty group, which is Kafka's default.
pub const LONGEST_OUTAGE: Duration = Duration::from_hours(7 * 24);

/// Returns a warning if `kept`, the brokers' offset retention for empty groups, is too short.
pub fn offsets_expire(kept: Duration) -> Option<String> {
    (kept < LONGEST_OUTAGE).then(|| {
        format!(
            "Kafka deletes a group's offsets {} after its last member leaves (offsets.retention.minutes). \
             Consumers then resume from the database's progress, and cannot detect a restore from an old \
             backup; set it to a week or more",
            duration::exact(kept)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn week() -> Window {
        Window::new(DAY * 7).unwrap()
    }

    fn check(kept: SourceRetention<'_>) -> RetentionCheck {
        evaluate("credits", "deposits", week(), kept)
    }

    #[test]
    fn window_below_topic_retention_is_refused() {
        let RetentionCheck::Refusal(text) = check(SourceRetention::For(DAY * 7 + Duration::from_millis(1)))
        else {
            panic!("it is shorter")
        };
        for fact in
            ["`credits`", "7 days", "`deposits`", "retention.ms = 604800001", "`retention = \"8 days\"`"]
        {
            assert!(text.contains(fact), "{fact} is missing in: {text}");
        }
        assert_eq!(check(SourceRetention::For(DAY * 7)), RetentionCheck::Fine);
    }

    #[test]
    fn unlimited_or_unknown_topic_retention_warns() {
        for (kept, fact) in [
            (SourceRetention::Unlimited, "indefinitely"),
            (SourceRetention::Compacted, "compacted"),
            (SourceRetention::Unknown("no right"), "DESCRIBE_CONFIGS"),
        ] {
            let RetentionCheck::Warning(text) = check(kept) else { panic!("{kept:?} is no reason to stop") };
            assert!(text.contains(fact), "{text}");
        }
    }
}
