//! Derives a consumer's state from its workers' heartbeats.

use maud::{Output, ToHtml, html};

use crate::amounts::count;
use handstamp_core::duration;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::db::consumer::HEARTBEAT_TIMEOUT;
use handstamp_inbox::status::heartbeats::Heartbeat;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConsumerState {
    Halted,
    Stopped,
    /// An operator has paused it, or its calls could not be recorded.
    Paused,
    /// A process reports a problem, or due messages have no worker.
    Degraded,
    /// The consumer has a group, but its workers send no heartbeats.
    Unknown,
    Running,
    /// No worker is expected.
    NoWorker,
}

impl ConsumerState {
    /// Returns the state and its reason. `heartbeats` are newest first; `progress_age` is the time since progress last
    /// changed.
    pub(crate) fn evaluate(
        consumer: &Consumer,
        heartbeats: &[Heartbeat],
        halted: usize,
        progress_age: Option<i64>,
    ) -> (Self, String) {
        let live: Vec<_> = heartbeats.iter().filter(|heartbeat| heartbeat.is_live()).collect();
        let workers = count(live.len(), "worker");
        if halted > 0 {
            return (Self::Halted, format!("{} halted, {workers}", count(halted, "partition")));
        }
        if !live.is_empty() {
            let is_healthy = live.iter().all(|heartbeat| heartbeat.status.problems.is_empty());
            return (if is_healthy { Self::Running } else { Self::Degraded }, workers);
        }
        match heartbeats.first() {
            _ if consumer.handler.is_empty() => (Self::NoWorker, "released".to_owned()),
            None if consumer.group.is_none() => (Self::NoWorker, "called by the application".to_owned()),
            // A worker that only pruned its keys leaves heartbeats.
            Some(_) if consumer.answers_requests() => {
                (Self::NoWorker, "called by the application".to_owned())
            }
            None => (Self::Unknown, "no heartbeat yet".to_owned()),
            // For example after a rollback to a release without heartbeats.
            Some(last)
                if last.age > 2 * HEARTBEAT_TIMEOUT
                    && progress_age.is_some_and(|age| age < HEARTBEAT_TIMEOUT) =>
            {
                (Self::Unknown, "progress without heartbeats".to_owned())
            }
            Some(Heartbeat { age, status, .. }) => {
                let event = match (&status.error, status.exited) {
                    (Some(_), _) => "failed",
                    (None, true) => "shut down",
                    (None, false) => "went silent",
                };
                (Self::Stopped, format!("{event} {} ago", duration::approximate(*age)))
            }
        }
    }
}

impl ToHtml for ConsumerState {
    fn append_html_to(&self, output: &mut Output) {
        let (class, label) = match self {
            Self::Halted => ("error", "Halted"),
            Self::Stopped => ("error", "Stopped"),
            Self::Paused => ("error", "Paused"),
            Self::Degraded => ("error", "Degraded"),
            Self::Unknown => ("warning", "Unknown"),
            Self::Running => ("ok", "Running"),
            Self::NoWorker => ("muted", "No worker"),
        };
        output.push(html! { span.badge.(class) { (label) } });
    }
}

#[cfg(test)]
mod tests {
    use super::ConsumerState::*;
    use super::*;
    use handstamp_inbox::db::ConsumerId;
    use handstamp_inbox::status::heartbeats::WorkerStatus;

    #[test]
    fn the_state_follows_the_heartbeats() {
        let id = ConsumerId(1);
        let mut consumer = Consumer {
            id,
            name: "a".into(),
            key_definition: String::new(),
            handler: "a".into(),
            former_handler: String::new(),
            is_renamed: false,
            group: Some("a".into()),
            topics: vec![],
        };
        let beat = |age, exited| Heartbeat {
            consumer: id,
            age,
            status: WorkerStatus { exited, ..WorkerStatus::default() },
        };
        let mut paused = beat(0, false);
        paused.status.problems.push("paused".into());
        for (heartbeats, progress_age, state, reason) in [
            (vec![beat(0, true), beat(4, false)], 0, Running, "1 worker"),
            (vec![beat(0, false), paused], 0, Degraded, "2 workers"),
            (vec![beat(1, true)], 1, Stopped, "shut down 1 s ago"),
            (vec![beat(31, false)], 27, Stopped, "went silent 31 s ago"),
            (vec![beat(600, true)], 1, Unknown, "progress without heartbeats"),
            (vec![], 600, Unknown, "no heartbeat yet"),
        ] {
            assert_eq!(
                ConsumerState::evaluate(&consumer, &heartbeats, 0, Some(progress_age)),
                (state, reason.into())
            );
        }
        consumer.group = None;
        assert_eq!(ConsumerState::evaluate(&consumer, &[], 0, None).0, NoWorker);
        consumer.handler.clear();
        assert_eq!(ConsumerState::evaluate(&consumer, &[beat(1, true)], 0, None).0, NoWorker);
    }
}
