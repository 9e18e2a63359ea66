use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::time::{sleep, timeout};

use super::health::HealthReports;
use super::ledger::index;
use super::partition_starts::PartitionStarts;
use super::process::WAIT_TIMEOUT;
use super::worker::{RecordOutcome, WorkerEvent};

/// The combined reports of a testbed's worker processes.
#[derive(Debug)]
pub struct Journal(Mutex<JournalState>);

#[derive(Debug, Default)]
struct JournalState {
    /// Each partition's owner, according to the latest report.
    owners: Vec<Option<Reader>>,
    /// How often the record of each offset was processed, by partition.
    dealt: Vec<Vec<u8>>,
    struck: Vec<FaultedPartition>,
    /// Records whose COMMIT had an unknown outcome.
    unheard: BTreeSet<(i32, i64)>,
    counts: Counts,
    recoveries: Vec<Duration>,
    partition_starts: PartitionStarts,
    health: HealthReports,
    false_alarm: Option<String>,
    /// Partition and offset of each start.
    starts: Vec<(i32, i64)>,
    processes: BTreeMap<ProcessNumber, u32>,
    /// Processes that are shutting down gracefully.
    leaving: BTreeSet<ProcessNumber>,
}

/// Identifies a process within a testbed, in start order.
pub type ProcessNumber = u32;

#[derive(Clone, Debug)]
struct Reader {
    process: ProcessNumber,
    spec: String,
}

/// A fault that hit a process, and the partitions that it owned then.
#[derive(Debug)]
struct FaultedPartition {
    /// `None` if the fault hit every process.
    process: Option<ProcessNumber>,
    partitions: BTreeSet<i32>,
    at: Instant,
}

/// Totals of the workers' reports.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Processed records, including repeats.
    pub deliveries: u64,
    /// Deliveries whose handler ran.
    pub applied: u64,
    /// Deliveries that the inbox skipped as duplicates.
    pub duplicates: u64,
    /// Deliveries of records that were already reported as processed.
    pub redeliveries: u64,
    /// Partitions that another member started before their owner reported losing them.
    pub takeovers: u64,
    /// The number of partition assignments.
    pub starts: u64,
    pub rebuilds: u64,
    /// COMMITs with an unknown outcome that turned out to have succeeded.
    pub unheard_done: u64,
    /// COMMITs with an unknown outcome that turned out to have failed.
    pub unheard_undone: u64,
    /// Failures by kind.
    pub failures: HashMap<String, u64>,
    /// Database and connection failures, by error text.
    pub environment: HashMap<String, u64>,
}

impl Journal {
    pub fn new(partitions: usize) -> Self {
        let state = JournalState {
            owners: vec![None; partitions],
            dealt: vec![Vec::new(); partitions],
            ..JournalState::default()
        };
        Self(Mutex::new(state))
    }

    /// Records that a process started.
    pub fn enter(&self, process: ProcessNumber, id: u32) {
        self.state().processes.insert(process, id);
    }

    /// Records that a process exited.
    pub fn leave(&self, process: ProcessNumber) {
        let mut state = self.state();
        state.processes.remove(&process);
        state.health.remove(process);
    }

    /// Records that a process was asked to stop.
    pub fn ask_to_leave(&self, process: ProcessNumber) {
        self.state().leaving.insert(process);
    }

    /// Returns the ids of the running processes.
    pub fn processes(&self) -> Vec<u32> {
        self.state().processes.values().copied().collect()
    }

    /// Starts timing how long other members take to resume this process's partitions after a fault. Returns those
    /// partitions.
    pub fn record_fault(&self, process: ProcessNumber) -> BTreeSet<i32> {
        let partitions = self.held_by(process);
        self.state().record_fault(Some(process), partitions.clone());
        partitions
    }

    /// Records a fault in a service that all processes need.
    pub fn record_fault_on_all(&self) {
        let mut state = self.state();
        let partitions = (0..).zip(&state.owners).filter(|(_, reader)| reader.is_some());
        let partitions = partitions.map(|(partition, _)| partition).collect();
        state.record_fault(None, partitions);
    }

    pub fn record_event(&self, process: ProcessNumber, spec: &str, worker_event: &WorkerEvent) {
        let mut state = self.state();
        match worker_event {
            WorkerEvent::Started { partition, offset } => {
                state.partition_starts.read(*partition, *offset);
                state.starts.push((*partition, *offset));
                state.started(process, spec, *partition);
            }
            WorkerEvent::Ended { partition } => {
                let owner = &mut state.owners[index(*partition)];
                if owner.as_ref().is_some_and(|reader| reader.process == process) {
                    *owner = None;
                }
            }
            WorkerEvent::Done { partition, offset, ending } => {
                state.done(process, *partition, *offset, *ending);
            }
            WorkerEvent::Retried { error } => {
                *state.counts.environment.entry(error.clone()).or_default() += 1;
            }
            WorkerEvent::Failed { partition, offset, kind, error, .. } => {
                *state.counts.failures.entry(kind.clone()).or_default() += 1;
                if kind == "Environment" {
                    *state.counts.environment.entry(error.clone()).or_default() += 1;
                }
                if kind == "CommitUnknown" {
                    state.unheard.insert((*partition, *offset));
                }
            }
            WorkerEvent::Rebuilt { .. } => state.counts.rebuilds += 1,
            WorkerEvent::Refused { partition, reason } => state.partition_starts.refused(*partition, reason),
            WorkerEvent::Health { ready, partitions } => {
                state.health.record(Instant::now(), process, *ready, partitions.clone());
            }
            WorkerEvent::FalseAlarm { warning } => state.false_alarm = Some(warning.clone()),
            WorkerEvent::Reached { .. } => {}
        }
    }

    /// Returns since when the workers that answer for this partition have reported that they are ready.
    pub fn ready_since(&self, partition: i32) -> Option<Instant> {
        self.state().health.ready_since(Instant::now(), partition)
    }

    /// Returns the last [`WorkerEvent::FalseAlarm`], if a worker has raised any.
    pub fn false_alarm(&self) -> Option<String> {
        self.state().false_alarm.clone()
    }

    pub fn counts(&self) -> Counts {
        self.state().counts.clone()
    }

    /// Returns the time from each fault until another process resumed one of the affected partitions.
    pub fn recoveries(&self) -> Vec<Duration> {
        self.state().recoveries.clone()
    }

    pub fn refusals(&self) -> Vec<String> {
        self.state().partition_starts.refusals()
    }

    /// Discards the outcomes of earlier partition assignments.
    pub fn clear_starts(&self) {
        let mut state = self.state();
        let partitions = state.owners.len();
        for partition in (0..).take(partitions) {
            state.partition_starts.forget(partition);
        }
    }

    /// Sets whether a halt of the partition is expected from now on, and discards its earlier reports.
    pub fn mean_refusal(&self, partition: i32, meant: bool) {
        let mut state = self.state();
        state.partition_starts.forget(partition);
        state.partition_starts.mean(partition, meant);
    }

    /// Waits until the partition is read, and returns its first start offset.
    pub async fn until_opened(&self, partition: i32) -> Result<i64> {
        Self::until(|| self.state().partition_starts.first_read(partition).is_some()).await;
        self.state()
            .partition_starts
            .first_read(partition)
            .with_context(|| format!("{partition} is not read"))
    }

    /// Waits until the partition is halted, and returns the first reason.
    pub async fn until_refused(&self, partition: i32) -> Result<String> {
        Self::until(|| self.state().partition_starts.first_refusal(partition).is_some()).await;
        self.state()
            .partition_starts
            .first_refusal(partition)
            .with_context(|| format!("{partition} is not refused"))
    }

    /// Returns the partition and offset of every start, in order.
    pub fn starts(&self) -> Vec<(i32, i64)> {
        self.state().starts.clone()
    }

    /// Returns the partitions that this process owned at its latest report.
    pub fn held_by(&self, process: ProcessNumber) -> BTreeSet<i32> {
        let state = self.state();
        let held = (0..).zip(&state.owners).filter(|(_, o)| o.as_ref().is_some_and(|r| r.process == process));
        held.map(|(partition, _)| partition).collect()
    }

    /// Waits until other processes read all of these partitions. Returns `false` on timeout.
    pub async fn until_read_elsewhere(&self, process: ProcessNumber, partitions: &BTreeSet<i32>) -> bool {
        let read = || {
            let state = self.state();
            let owner = |partition: &i32| state.owners[index(*partition)].as_ref();
            partitions
                .iter()
                .all(|partition| owner(partition).is_some_and(|reader| reader.process != process))
        };
        Self::until(read).await
    }

    /// Waits until `more` further records are applied. Returns `false` on timeout.
    pub async fn until_applied(&self, more: u64) -> bool {
        let target = self.state().counts.applied + more;
        Self::until(|| self.state().counts.applied >= target).await
    }

    /// Waits until every COMMIT with an unknown outcome has been retried. Returns `false` on timeout.
    pub async fn until_commits_known(&self) -> bool {
        Self::until(|| self.state().unheard.is_empty()).await
    }

    /// Waits for this many client recreations in total. Returns `false` on timeout.
    pub async fn until_rebuilt(&self, times: u64) -> bool {
        Self::until(|| self.state().counts.rebuilds >= times).await
    }

    /// Waits until every record before these offsets was processed at least once, indefinitely if need be.
    pub async fn until_reported(&self, ends: &[i64]) {
        Self::once(|| self.state().heard(ends)).await;
    }

    async fn until(is: impl Fn() -> bool) -> bool {
        timeout(WAIT_TIMEOUT, Self::once(is)).await.is_ok()
    }

    async fn once(is: impl Fn() -> bool) {
        while !is() {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, JournalState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JournalState {
    fn record_fault(&mut self, process: Option<ProcessNumber>, partitions: BTreeSet<i32>) {
        if !partitions.is_empty() {
            self.struck.push(FaultedPartition { process, partitions, at: Instant::now() });
        }
    }

    fn heard(&self, ends: &[i64]) -> bool {
        let whole = |(dealt, end): (&Vec<u8>, &i64)| {
            i64::try_from(dealt.len()).is_ok_and(|length| length >= *end) && !dealt.contains(&0)
        };
        self.dealt.iter().zip(ends).all(whole)
    }

    fn started(&mut self, process: ProcessNumber, spec: &str, partition: i32) {
        self.counts.starts += 1;
        let before = self.owners[index(partition)].replace(Reader { process, spec: spec.to_owned() });
        if before.is_some_and(|reader| reader.spec != spec && !self.leaving.contains(&reader.process)) {
            self.counts.takeovers += 1;
        }
    }

    fn done(&mut self, process: ProcessNumber, partition: i32, offset: i64, ending: RecordOutcome) {
        self.counts.deliveries += 1;
        match ending {
            RecordOutcome::Applied => self.counts.applied += 1,
            RecordOutcome::Known => self.counts.duplicates += 1,
            RecordOutcome::Parked | RecordOutcome::Skipped => {}
        }
        let dealt = &mut self.dealt[index(partition)];
        let offset_index = usize::try_from(offset).expect("offsets are not negative");
        if dealt.len() <= offset_index {
            dealt.resize(offset_index + 1, 0);
        }
        if dealt[offset_index] > 0 {
            self.counts.redeliveries += 1;
        }
        dealt[offset_index] = dealt[offset_index].saturating_add(1);
        if self.unheard.remove(&(partition, offset)) {
            match ending {
                RecordOutcome::Applied => self.counts.unheard_undone += 1,
                _ => self.counts.unheard_done += 1,
            }
        }
        let recoveries = &mut self.recoveries;
        self.struck.retain(|struck| {
            let over = struck.process != Some(process) && struck.partitions.contains(&partition);
            if over {
                recoveries.push(struck.at.elapsed());
            }
            !over
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(journal: &Journal, process: ProcessNumber, offset: i64, ending: RecordOutcome) {
        journal.record_event(process, "post", &WorkerEvent::Done { partition: 0, offset, ending });
    }

    #[test]
    fn a_record_processed_twice_counts_as_redelivered() {
        let journal = Journal::new(1);
        done(&journal, 1, 0, RecordOutcome::Applied);
        done(&journal, 1, 1, RecordOutcome::Applied);
        assert_eq!(journal.counts().redeliveries, 0);
        done(&journal, 2, 0, RecordOutcome::Known);
        assert_eq!(journal.counts().redeliveries, 1);
    }

    #[test]
    fn reports_are_complete_once_no_offset_is_missing() {
        let journal = Journal::new(2);
        done(&journal, 1, 1, RecordOutcome::Applied);
        assert!(!journal.state().heard(&[2, 0]));
        done(&journal, 2, 0, RecordOutcome::Applied);
        assert!(journal.state().heard(&[2, 0]));
        assert!(!journal.state().heard(&[3, 0]));
    }

    #[test]
    fn reassignment_before_revocation_is_a_takeover() {
        let journal = Journal::new(2);
        for partition in 0..2 {
            journal.record_event(1, "a", &WorkerEvent::Started { partition, offset: 0 });
        }
        journal.record_event(1, "a", &WorkerEvent::Ended { partition: 1 });
        for partition in 0..2 {
            journal.record_event(2, "b", &WorkerEvent::Started { partition, offset: 0 });
        }
        assert_eq!(journal.counts().takeovers, 1);
    }

    #[test]
    fn recovery_ends_when_another_process_resumes() {
        let journal = Journal::new(1);
        journal.record_event(1, "a", &WorkerEvent::Started { partition: 0, offset: 0 });
        journal.record_fault(1);
        done(&journal, 1, 0, RecordOutcome::Applied);
        assert!(journal.recoveries().is_empty());
        done(&journal, 2, 1, RecordOutcome::Applied);
        assert_eq!(journal.recoveries().len(), 1);
    }

    #[test]
    fn a_later_report_reveals_an_unreported_commit() {
        let journal = Journal::new(1);
        for offset in 0..2 {
            let (kind, error) = ("CommitUnknown".to_owned(), "committing".to_owned());
            let failed = WorkerEvent::Failed { partition: 0, offset, attempt: 1, kind, error };
            journal.record_event(1, "a", &failed);
        }
        done(&journal, 1, 0, RecordOutcome::Known);
        done(&journal, 1, 1, RecordOutcome::Applied);
        let counts = journal.counts();
        assert_eq!((counts.unheard_done, counts.unheard_undone), (1, 1));
    }
}
