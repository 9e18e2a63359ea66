use super::GroupFacts;
use crate::checks::Finding;

pub(super) fn evaluate(facts: &GroupFacts) -> Finding {
    const CHECK: &str = "group";
    let GroupFacts { name, consumers, state, members } = facts;
    let subject =
        format!("group `{name}` (consumers: {}): {state}, members: {members}", consumers.join(", "));
    match state.as_str() {
        "Stable" => Finding::ok(CHECK, subject, "workers are consuming"),
        "Empty" | "Dead" => Finding::warning(
            CHECK,
            subject,
            "no worker is consuming: records accumulate until the topic's retention deletes them",
            "Start a worker, or run `handstamp consumers release` if the consumer is not needed any more",
        ),
        _ => Finding::warning(
            CHECK,
            subject,
            "the group is rebalancing; if this lasts, a member is repeatedly joining and failing",
            "Run `doctor` again in a minute, then check the workers' logs for rebalances",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Severity::{Ok, Warning};

    #[test]
    fn an_empty_group_is_a_warning() {
        for (state, severity) in
            [("Stable", Ok), ("Empty", Warning), ("Dead", Warning), ("PreparingRebalance", Warning)]
        {
            let (name, consumers) = ("g".to_owned(), vec!["credits".to_owned()]);
            let facts = GroupFacts { name, consumers, state: state.to_owned(), members: 0 };
            assert_eq!(evaluate(&facts).severity, severity, "{state}");
        }
    }
}
