//! Counts the selected events by what becomes of them.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use crate::amounts::count;
use crate::output;
use handstamp_inbox::retention::reapply::RecordOutcome;

pub(super) struct Report {
    /// The event keys that the operator has named, by their stored forms.
    named: BTreeMap<Vec<u8>, String>,
    /// The partitions whose first records in the selected time may have been deleted.
    truncated: Vec<i32>,
    /// Each event's outcome, which is the first in their order among its records'.
    events: HashMap<Vec<u8>, RecordOutcome>,
    /// The records whose event keys cannot be read.
    pub(super) unreadable: usize,
}

impl Report {
    pub(super) fn new(named: BTreeMap<Vec<u8>, String>, truncated: Vec<i32>) -> Self {
        Self { named, truncated, events: HashMap::new(), unreadable: 0 }
    }

    pub(super) fn extend(&mut self, records: impl Iterator<Item = (Vec<u8>, RecordOutcome)>) {
        for (key, outcome) in records {
            self.events.entry(key).and_modify(|known| *known = outcome.min(*known)).or_insert(outcome);
        }
    }

    fn count(&self, outcome: RecordOutcome) -> usize {
        self.events.values().filter(|known| **known == outcome).count()
    }

    fn missing(&self) -> Vec<&String> {
        self.named.iter().filter(|(key, _)| !self.events.contains_key(*key)).map(|(_, name)| name).collect()
    }

    pub(super) fn document(&self, consumer: &str, is_confirmed: bool) -> Value {
        json!({
            "consumer": consumer,
            "changed": is_confirmed,
            "events": self.count(RecordOutcome::Queued),
            "already_reapplied": self.count(RecordOutcome::AlreadyQueued),
            "dead_letters": self.count(RecordOutcome::HasDeadLetter),
            "ambiguous": self.count(RecordOutcome::Ambiguous),
            "not_applied": self.count(RecordOutcome::NotApplied),
            "unreadable": self.unreadable,
            "missing": self.missing(),
            "truncated_partitions": self.truncated,
        })
    }

    pub(super) fn text(&self, consumer: &str, is_confirmed: bool) -> String {
        let events = count(self.count(RecordOutcome::Queued), "event");
        let verb = if is_confirmed { "runs" } else { "would run" };
        let mut lines = vec![format!(
            "`{consumer}` {verb} {events} again. The handler makes its writes a second time, after those of later events"
        )];
        for (skipped, noun, cause) in [
            (self.count(RecordOutcome::AlreadyQueued), "event", "applied again before; see --again"),
            (
                self.count(RecordOutcome::HasDeadLetter),
                "event",
                "parked, rejected, dropped, corrected or still waiting",
            ),
            (
                self.count(RecordOutcome::NotApplied),
                "event",
                "not in the inbox, because filtered, unread, pruned or forgotten",
            ),
            (
                self.count(RecordOutcome::Ambiguous),
                "event",
                "several records have the event key, and `when` may have chosen any; select one with --since and --until",
            ),
            (self.unreadable, "record", "the CLI cannot read the event key"),
        ] {
            lines.extend((skipped > 0).then(|| format!("skipped {}: {cause}", count(skipped, noun))));
        }
        let missing = self.missing();
        if !missing.is_empty() {
            lines.push(format!(
                "Kafka has no selected record of {}: {}",
                count(missing.len(), "event key"),
                output::ids(&missing)
            ));
        }
        if !self.truncated.is_empty() && (self.named.is_empty() || !missing.is_empty()) {
            lines.push(format!(
                "Kafka has deleted records that may be of that time, in partitions {}",
                output::ids(&self.truncated)
            ));
        }
        lines.extend((!is_confirmed).then(|| "no changes made; add --yes to confirm".to_owned()));
        lines.join("\n")
    }
}
