use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::report::{
    HealthReport, OutboxHealth, PartitionHealth, PartitionState, Problem, QueueHealth, Warning,
};
use handstamp_inbox::compact::CollectTree as _;

/// How long the database must fail before the worker is unready. A failover or restart is shorter and
/// needs no operator.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(10);

/// How long a partition that a rebalance moved here may take to open before the worker is unready.
const OPENING_TIMEOUT: Duration = Duration::from_secs(45);

/// A worker's health state. It does no I/O, and callers pass in the time.
#[derive(Debug, Default)]
pub struct State {
    phase: Phase,
    groups: BTreeMap<Arc<str>, Group>,
    /// Topics that match a pattern but are skipped.
    excluded_topics: Vec<Problem>,
    unmatched_patterns: Vec<Warning>,
    outage: Option<Outage>,
    /// Consumers whose circuit breaker is open.
    open_circuits: BTreeMap<&'static str, usize>,
    /// The latest error of each consumer's handler.
    pub(crate) handler_errors: BTreeMap<&'static str, String>,
    /// Paused consumers, each with the reason.
    pauses: BTreeMap<&'static str, String>,
    /// The [`Problem::NoProgress`] of each consumer and source.
    retrying: BTreeMap<(&'static str, Arc<str>), Problem>,
    queues: BTreeMap<(&'static str, Arc<str>), QueueHealth>,
    /// The consecutive failure count and latest error of each consumer whose last sweep failed.
    sweeps: BTreeMap<&'static str, (u32, String)>,
    outbox: Option<OutboxHealth>,
    outbox_warnings: Vec<Warning>,
    /// What the outcomes of calls, acknowledgements and waiting messages show.
    outcome_problems: Vec<Problem>,
    outcome_warnings: Vec<Warning>,
    pub(crate) held_keys: Vec<Warning>,
    pub(crate) overdue_timers: Option<Warning>,
    pub(crate) unattended: Vec<Warning>,
    /// Each group's [`Warning::UnreadPartitions`].
    unread: BTreeMap<Arc<str>, Vec<Warning>>,
    pub(crate) route_conflict: Option<Problem>,
    /// When a message last waited for a schema registry, and why.
    pub(crate) registry_failure: Option<(Instant, String)>,
}

/// How long a schema registry's failure is reported. A success does not clear it, because it may use a cached schema.
const REGISTRY_WARNING_PERIOD: Duration = Duration::from_mins(1);

/// The number of consecutive sweep failures that triggers a warning.
const SWEEP_FAILURE_THRESHOLD: u32 = 2;

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Built,
    Starting,
    /// Starting, with this error from a broker.
    AwaitingBroker(String),
    Running,
    Stopping(Option<String>),
    Ended(Option<String>),
}

#[derive(Debug, Default)]
struct Group {
    /// Whether the worker has received an assignment, even an empty one.
    joined: bool,
    /// Whether the first assignment's start offsets are resolved. Partitions opened later do not make the
    /// worker unready.
    settled: bool,
    /// Whether the worker has ever read a partition as a member.
    has_read: bool,
    /// The error of the last start offset lookup, if it failed.
    lookup: Option<String>,
    partitions: BTreeMap<(Arc<str>, i32), Stage>,
    /// The results of the last periodic inspection.
    problems: Vec<Problem>,
    warnings: Vec<Warning>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// Since this time.
    Opening(Instant),
    Reading,
    Refused(String),
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    error: String,
}

impl State {
    pub(super) fn starting(&mut self) {
        self.phase = Phase::Starting;
    }

    /// Records that startup waits for a broker.
    #[doc(hidden)]
    pub fn awaits_broker(&mut self, error: String) {
        self.phase = Phase::AwaitingBroker(error);
    }

    /// Records that the startup checks passed and the worker is joining these groups.
    #[doc(hidden)]
    pub fn running(&mut self, groups: impl IntoIterator<Item = Arc<str>>) {
        self.phase = Phase::Running;
        self.groups = groups.into_iter().map(|group| (group, Group::default())).collect_map();
    }

    /// Records the topics that match a pattern but are skipped.
    #[doc(hidden)]
    pub fn set_excluded_topics(&mut self, topics: Vec<Problem>) {
        self.excluded_topics = topics;
    }

    /// Records the patterns that no topic matches.
    #[doc(hidden)]
    pub fn set_unmatched_patterns(&mut self, warnings: Vec<Warning>) {
        self.unmatched_patterns = warnings;
    }

    /// Records that the worker is draining. `error` is `None` for a requested shutdown.
    #[doc(hidden)]
    pub fn stopping(&mut self, error: Option<String>) {
        match &mut self.phase {
            // Keep the first error: one client's failure also stops the others.
            Phase::Stopping(known) => *known = known.take().or(error),
            Phase::Ended(_) => {}
            _ => self.phase = Phase::Stopping(error),
        }
    }

    pub(super) fn ended(&mut self, error: Option<String>) {
        if self.is_live() {
            self.phase = Phase::Ended(error);
            self.groups.clear();
            self.queues.clear();
            self.excluded_topics.clear();
            self.pauses.clear();
            self.outage = None;
        }
    }

    /// Records that the worker received its assignment.
    #[doc(hidden)]
    pub fn joined(&mut self, group: &str) {
        self.update_group(group, |group| group.joined = true);
    }

    /// Records that the worker was evicted from the group.
    #[doc(hidden)]
    pub fn evicted(&mut self, group: &str) {
        self.update_group(group, |group| {
            *group = Group { problems: std::mem::take(&mut group.problems), ..Group::default() };
        });
        self.clear_outage_if_idle();
    }

    /// Records that a partition's start offset is being resolved. A halted partition stays halted until
    /// reading resumes.
    #[doc(hidden)]
    pub fn opening(&mut self, group: &str, topic: &Arc<str>, partition: i32, now: Instant) {
        self.update_group(group, |group| {
            let stage = group.partitions.entry((Arc::clone(topic), partition)).or_insert(Stage::Opening(now));
            if *stage == Stage::Reading {
                *stage = Stage::Opening(now);
            }
        });
    }

    #[doc(hidden)]
    pub fn reading(&mut self, group: &str, topic: &Arc<str>, partition: i32) {
        self.update_group(group, |group| {
            group.partitions.insert((Arc::clone(topic), partition), Stage::Reading);
            group.has_read = true;
        });
    }

    pub(super) fn has_read(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|group| group.has_read)
    }

    #[doc(hidden)]
    pub fn refused(&mut self, group: &str, topic: &Arc<str>, partition: i32, reason: &str) {
        self.update_group(group, |group| {
            group.partitions.insert((Arc::clone(topic), partition), Stage::Refused(reason.to_owned()));
        });
    }

    #[doc(hidden)]
    pub fn closed(&mut self, group: &str, topic: &Arc<str>, partition: i32) {
        self.update_group(group, |group| {
            group.partitions.remove(&(Arc::clone(topic), partition));
        });
        self.clear_outage_if_idle();
    }

    /// Records the result of a start offset lookup.
    #[doc(hidden)]
    pub fn record_start_lookup(&mut self, group: &str, error: Option<&str>) {
        self.update_group(group, |group| group.lookup = error.map(ToOwned::to_owned));
    }

    pub(super) fn database_failed(&mut self, error: String, now: Instant) {
        match &mut self.outage {
            Some(outage) => outage.error = error,
            None => self.outage = Some(Outage { since: now, error }),
        }
    }

    pub(super) fn database_works(&mut self) {
        self.outage = None;
    }

    /// Records the result of a consumer's latest sweep.
    #[doc(hidden)]
    pub fn swept(&mut self, consumer: &'static str, failed: Option<(u32, String)>) {
        match failed {
            Some(failed) => drop(self.sweeps.insert(consumer, failed)),
            None => drop(self.sweeps.remove(consumer)),
        }
    }

    /// Replaces the results of a group's periodic inspection.
    #[doc(hidden)]
    pub fn inspected(&mut self, group: &str, problems: Vec<Problem>, warnings: Vec<Warning>) {
        self.update_group(group, |group| (group.problems, group.warnings) = (problems, warnings));
    }

    /// Replaces the warnings about a group's unread partitions.
    #[doc(hidden)]
    pub fn set_unread(&mut self, group: &Arc<str>, warnings: Vec<Warning>) {
        self.unread.insert(Arc::clone(group), warnings);
    }

    pub(crate) fn outcomes_evaluated(&mut self, problems: Vec<Problem>, warnings: Vec<Warning>) {
        self.outcome_problems = problems;
        self.outcome_warnings = warnings;
    }

    /// Returns whether a pause or an open circuit breaker is the reported cause of a problem.
    fn explains(&self, problem: &Problem) -> bool {
        matches!(
            problem,
            Problem::NoProgress { consumer, .. } | Problem::Failing { consumer, .. } | Problem::Backlog { consumer, .. }
                if self.open_circuits.contains_key(consumer) || self.pauses.contains_key(consumer)
        )
    }

    pub(crate) fn outbox_counted(&mut self, counts: Option<OutboxHealth>, warnings: Vec<Warning>) {
        self.outbox_warnings = warnings;
        self.outbox = counts;
    }

    #[doc(hidden)]
    pub fn circuit(&mut self, consumer: &'static str, is_open: bool) -> bool {
        // A consumer has one breaker per source.
        let open = self.open_circuits.remove(consumer).unwrap_or(0).saturating_add_signed(if is_open {
            1
        } else {
            -1
        });
        self.open_circuits.extend((open > 0).then_some((consumer, open)));
        open > 0
    }

    /// Returns whether the consumer was paused before.
    pub(crate) fn set_paused(&mut self, consumer: &'static str, reason: Option<String>) -> bool {
        match reason {
            Some(reason) => self.pauses.insert(consumer, reason),
            None => self.pauses.remove(consumer),
        }
        .is_some()
    }

    pub(crate) fn retrying(&mut self, consumer: &'static str, source: &Arc<str>, problem: Option<Problem>) {
        let key = (consumer, Arc::clone(source));
        self.retrying.remove(&key);
        self.retrying.extend(problem.map(|problem| (key, problem)));
    }

    /// Returns the entry of a queue, and creates it if necessary.
    #[doc(hidden)]
    pub fn queue(&mut self, consumer: &'static str, source: &Arc<str>) -> &mut QueueHealth {
        self.queues.entry((consumer, Arc::clone(source))).or_insert_with(|| QueueHealth {
            consumer,
            source: Arc::clone(source),
            held: 0,
            lost: 0,
            backlog: None,
            stalled: None,
            error: None,
            stuck: None,
            warnings: Vec::new(),
        })
    }

    /// Clears the outage if no partitions are assigned, because no transaction would run to detect a recovery.
    fn clear_outage_if_idle(&mut self) {
        if self.queues.is_empty() && self.groups.values().all(|group| group.partitions.is_empty()) {
            self.outage = None;
        }
    }

    fn update_group(&mut self, group: &str, update: impl FnOnce(&mut Group)) {
        let Some(group) = self.groups.get_mut(group) else { return };
        update(group);
        group.settled |= group.joined && !group.is_opening();
    }

    pub(super) fn is_live(&self) -> bool {
        !matches!(self.phase, Phase::Ended(_))
    }

    pub(super) fn report(&self, now: Instant) -> HealthReport {
        let mut problems = Vec::new();
        match &self.phase {
            Phase::Built => problems.push(Problem::NotStarted),
            Phase::Starting => problems.push(Problem::Starting),
            Phase::AwaitingBroker(error) => problems.push(Problem::AwaitingBroker { error: error.clone() }),
            Phase::Running => {}
            Phase::Stopping(error) => problems.push(Problem::Stopping { error: error.clone() }),
            Phase::Ended(error) => problems.push(Problem::Ended { error: error.clone() }),
        }
        problems.extend(self.route_conflict.clone().filter(|_| self.is_live()));
        if let Some(Outage { since, error }) = &self.outage {
            let elapsed = now.saturating_duration_since(*since);
            if elapsed >= OUTAGE_THRESHOLD {
                problems.push(Problem::Database { seconds: elapsed.as_secs(), error: error.clone() });
            }
        }
        for (name, group) in &self.groups {
            group.report(name, now, &mut problems);
        }
        problems.extend(self.open_circuits.keys().map(|consumer| Problem::CircuitOpen { consumer }));
        problems.extend(
            self.pauses.iter().map(|(consumer, reason)| Problem::Paused { consumer, reason: reason.clone() }),
        );
        // An outage already explains these.
        if !problems.iter().any(|problem| matches!(problem, Problem::Database { .. })) {
            let outcomes = self.outcome_problems.iter().filter(|_| self.is_live());
            problems.extend(
                self.retrying.values().chain(outcomes).filter(|problem| !self.explains(problem)).cloned(),
            );
        }
        problems.extend(self.queues.values().filter_map(QueueHealth::problem));
        problems.extend(self.excluded_topics.iter().cloned());
        let partitions = self.groups.iter().flat_map(|(group, state)| {
            state.partitions.iter().map(|((topic, partition), stage)| PartitionHealth {
                group: Arc::clone(group),
                topic: Arc::clone(topic),
                partition: *partition,
                state: match stage {
                    Stage::Opening(_) => PartitionState::Opening,
                    Stage::Reading => PartitionState::Reading,
                    Stage::Refused(_) => PartitionState::Refused,
                },
            })
        });
        let partitions = partitions.collect();
        let sweeps = self.sweeps.iter().filter(|(_, (failures, _))| *failures >= SWEEP_FAILURE_THRESHOLD);
        let warnings = sweeps.map(|(consumer, (failures, error))| Warning::Sweeps {
            consumer,
            failures: *failures,
            error: error.clone(),
        });
        let failing =
            self.handler_errors.iter().filter(|(consumer, _)| self.open_circuits.contains_key(*consumer));
        let warnings = warnings
            .chain(failing.map(|(consumer, error)| Warning::Failing { consumer, error: error.clone() }));
        let warnings = warnings
            .chain(self.outbox_warnings.iter().chain(&self.outcome_warnings).chain(&self.held_keys).cloned());
        let warnings = warnings.chain(self.overdue_timers.clone()).chain(self.unattended.clone());
        let warnings =
            warnings.chain(self.unread.values().flatten().chain(&self.unmatched_patterns).cloned());
        let registry = self.registry_failure.iter().filter(|(at, _)| now < *at + REGISTRY_WARNING_PERIOD);
        let warnings =
            warnings.chain(registry.map(|(_, error)| Warning::SchemaRegistry { error: error.clone() }));
        let warnings = warnings.chain(self.queues.values().flat_map(QueueHealth::warnings));
        let warnings =
            warnings.chain(self.groups.values().flat_map(|group| group.warnings.clone())).collect();
        HealthReport {
            live: self.is_live(),
            serving: matches!(self.phase, Phase::AwaitingBroker(_) | Phase::Running),
            ready: problems.is_empty(),
            problems,
            warnings,
            partitions,
            outbox: self.outbox,
            queues: self.queues.values().cloned().collect(),
        }
    }
}

impl Group {
    fn is_opening(&self) -> bool {
        self.partitions.values().any(|stage| matches!(stage, Stage::Opening(_)))
    }

    fn report(&self, name: &Arc<str>, now: Instant, problems: &mut Vec<Problem>) {
        let group = || Arc::clone(name);
        problems.extend(self.problems.iter().cloned());
        if !self.joined {
            problems.push(Problem::NoAssignment { group: group() });
        }
        if let Some(error) = self.lookup.as_ref().filter(|_| !self.joined || self.is_opening()) {
            problems.push(Problem::CannotOpen { group: group(), error: error.clone() });
        }
        for ((topic, partition), stage) in &self.partitions {
            let (topic, partition) = (Arc::clone(topic), *partition);
            match stage {
                Stage::Opening(since)
                    if (!self.settled || *since + OPENING_TIMEOUT <= now) && self.lookup.is_none() =>
                {
                    problems.push(Problem::Opening { group: group(), topic, partition });
                }
                Stage::Refused(reason) => {
                    problems.push(Problem::Refused {
                        group: group(),
                        topic,
                        partition,
                        reason: reason.clone(),
                    });
                }
                Stage::Opening(_) | Stage::Reading => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker of one group that reads `t[0]`.
    fn reading() -> (State, Arc<str>) {
        let (mut state, topic) = (State::default(), Arc::from("t"));
        state.starting();
        state.running([Arc::from("g")]);
        state.joined("g");
        state.opening("g", &topic, 0, Instant::now());
        state.reading("g", &topic, 0);
        (state, topic)
    }

    fn problems(state: &State) -> Vec<Problem> {
        state.report(Instant::now()).problems
    }

    #[test]
    fn a_worker_is_ready_once_it_reads_all_assigned_partitions() {
        let (mut state, topic) = (State::default(), Arc::from("t"));
        assert_eq!(problems(&state), [Problem::NotStarted]);
        state.starting();
        assert_eq!(problems(&state), [Problem::Starting]);
        state.running([Arc::from("g")]);
        assert_eq!(problems(&state), [Problem::NoAssignment { group: "g".into() }]);
        // Partitions are reported before the join.
        state.opening("g", &topic, 0, Instant::now());
        state.joined("g");
        let opening = Problem::Opening { group: "g".into(), topic: Arc::clone(&topic), partition: 0 };
        assert_eq!(problems(&state), [opening]);
        state.reading("g", &topic, 0);
        let report = state.report(Instant::now());
        assert!(report.live && report.ready, "{report:?}");
        assert_eq!(report.partitions[0].state, PartitionState::Reading);
    }

    #[test]
    fn c24_two_failed_sweeps_warn_without_affecting_readiness() {
        let (mut state, _) = reading();
        state.swept("c", Some((1, "timeout".to_owned())));
        assert_eq!(state.report(Instant::now()).warnings, []);
        state.swept("c", Some((2, "timeout".to_owned())));
        let report = state.report(Instant::now());
        let warning = Warning::Sweeps { consumer: "c", failures: 2, error: "timeout".to_owned() };
        assert!(report.ready && report.warnings == [warning], "{report:?}");
        state.swept("c", None);
        assert_eq!(state.report(Instant::now()).warnings, []);
    }

    #[test]
    fn a_standby_worker_is_ready() {
        let mut state = State::default();
        state.running([Arc::from("g")]);
        state.joined("g");
        assert_eq!(problems(&state), []);
    }

    #[test]
    fn one_group_without_an_assignment_makes_the_worker_unready() {
        let mut state = State::default();
        state.running([Arc::from("g"), Arc::from("h")]);
        state.joined("g");
        assert_eq!(problems(&state), [Problem::NoAssignment { group: "h".into() }]);
    }

    #[test]
    fn a_halted_partition_is_a_problem_until_it_resumes_or_is_revoked() {
        let (mut state, topic) = reading();
        state.refused("g", &topic, 1, "reset it");
        let refused = Problem::Refused {
            group: "g".into(),
            topic: Arc::clone(&topic),
            partition: 1,
            reason: "reset it".to_owned(),
        };
        assert_eq!(problems(&state), std::slice::from_ref(&refused));
        // The worker rechecks a halted partition every few seconds.
        state.opening("g", &topic, 1, Instant::now());
        assert_eq!(problems(&state), [refused]);
        state.reading("g", &topic, 1);
        assert_eq!(problems(&state), []);
        state.refused("g", &topic, 1, "reset it");
        state.closed("g", &topic, 1);
        assert_eq!(problems(&state), []);
    }

    #[test]
    fn later_assignments_keep_the_worker_ready_while_lookups_succeed() {
        let (mut state, topic) = reading();
        state.opening("g", &topic, 1, Instant::now());
        assert_eq!(problems(&state), []);
        state.record_start_lookup("g", Some("no broker"));
        let cannot_open = Problem::CannotOpen { group: "g".into(), error: "no broker".to_owned() };
        assert_eq!(problems(&state), [cannot_open]);
        state.reading("g", &topic, 1);
        assert_eq!(problems(&state), []);
        state.opening("g", &topic, 0, Instant::now());
        state.record_start_lookup("g", None);
        assert_eq!(problems(&state), []);
        let overdue = state.report(Instant::now() + OPENING_TIMEOUT).problems;
        assert_eq!(overdue, [Problem::Opening { group: "g".into(), topic, partition: 0 }]);
    }

    #[test]
    fn an_evicted_worker_is_unready_until_it_rejoins() {
        let (mut state, topic) = reading();
        state.evicted("g");
        let report = state.report(Instant::now());
        assert_eq!(report.problems, [Problem::NoAssignment { group: "g".into() }]);
        assert_eq!(report.partitions, []);
        state.joined("g");
        state.opening("g", &topic, 0, Instant::now());
        state.reading("g", &topic, 0);
        assert_eq!(problems(&state), []);
    }

    #[test]
    fn a_ten_second_database_outage_is_a_problem() {
        let (mut state, _) = reading();
        let start = Instant::now();
        state.database_failed("refused".to_owned(), start);
        state.database_failed("still refused".to_owned(), start + OUTAGE_THRESHOLD / 2);
        assert_eq!(state.report(start + OUTAGE_THRESHOLD / 10 * 9).problems, []);
        let outage = Problem::Database { seconds: 10, error: "still refused".to_owned() };
        let report = state.report(start + OUTAGE_THRESHOLD);
        assert_eq!(report.problems, [outage]);
        assert!(report.live && !report.ready, "a restart would not help");
        state.database_works();
        assert_eq!(state.report(start + OUTAGE_THRESHOLD * 2).problems, []);
        state.database_failed("refused".to_owned(), start + OUTAGE_THRESHOLD * 2);
        assert_eq!(
            state.report(start + OUTAGE_THRESHOLD * 2).problems,
            [],
            "a new outage restarts the clock"
        );
    }

    #[test]
    fn closing_the_last_partition_clears_an_outage() {
        let (mut state, topic) = reading();
        let start = Instant::now();
        state.database_failed("refused".to_owned(), start);
        state.closed("g", &topic, 0);
        assert_eq!(state.report(start + OUTAGE_THRESHOLD).problems, []);
    }

    #[test]
    fn stuck_messages_are_reported_until_processed() {
        let (mut state, topic) = reading();
        let stuck =
            Warning::Stuck { consumer: "c", topic, partition: 0, offset: 7, error: "a lock".to_owned() };
        state.inspected("g", Vec::new(), vec![stuck.clone()]);
        let report = state.report(Instant::now());
        assert_eq!(report.warnings, [stuck]);
        state.inspected("g", Vec::new(), Vec::new());
        assert_eq!(state.report(Instant::now()).warnings, []);
    }

    #[test]
    fn an_ended_worker_is_not_live_and_keeps_its_first_error() {
        let (mut state, topic) = reading();
        state.stopping(None);
        assert_eq!(problems(&state), [Problem::Stopping { error: None }]);
        state.stopping(Some("a handler committed".to_owned()));
        state.stopping(None);
        let reason = Some("a handler committed".to_owned());
        assert_eq!(problems(&state), [Problem::Stopping { error: reason.clone() }]);
        assert!(state.is_live());
        state.ended(reason.clone());
        state.ended(Some("dropped".to_owned()));
        state.reading("g", &topic, 0);
        let report = state.report(Instant::now());
        assert_eq!(report.problems, [Problem::Ended { error: reason }]);
        assert!(!report.live && !report.ready);
        assert_eq!(report.partitions, []);
    }
}
