//! What the running workers report about their readiness.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A worker that is silent for longer, such as a frozen one, would fail its probe.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The latest health report of each process.
#[derive(Debug, Default)]
pub struct HealthReports(BTreeMap<u32, Report>);

#[derive(Debug)]
struct Report {
    at: Instant,
    /// The start of an unbroken run of ready reports.
    ready_since: Option<Instant>,
    partitions: Vec<i32>,
}

impl HealthReports {
    pub fn record(&mut self, now: Instant, process: u32, ready: bool, partitions: Vec<i32>) {
        let earlier = self.0.get(&process).and_then(|report| report.ready_since(now));
        let ready_since = ready.then(|| earlier.unwrap_or(now));
        self.0.insert(process, Report { at: now, ready_since, partitions });
    }

    pub fn remove(&mut self, process: u32) {
        self.0.remove(&process);
    }

    /// Returns since when every worker that lists the partition has been ready. If none does, all of them count.
    pub fn ready_since(&self, now: Instant, partition: i32) -> Option<Instant> {
        let lists = |report: &Report| report.partitions.contains(&partition);
        let is_parked = self.0.values().any(lists);
        let responsible = self.0.values().filter(|report| !is_parked || lists(report));
        responsible.map(|report| report.ready_since(now)).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}

impl Report {
    fn ready_since(&self, now: Instant) -> Option<Instant> {
        self.ready_since.filter(|_| now.saturating_duration_since(self.at) <= MAX_SILENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_report_covers_own_and_unassigned_partitions() {
        let (mut reports, now) = (HealthReports::default(), Instant::now());
        reports.record(now, 0, true, vec![0]);
        reports.record(now, 1, false, vec![1]);
        assert_eq!([0, 1, 2].map(|partition| reports.ready_since(now, partition)), [Some(now), None, None]);
        reports.remove(1);
        assert_eq!(reports.ready_since(now, 1), Some(now));
    }

    #[test]
    fn an_unready_report_or_a_silence_ends_a_run_of_readiness() {
        let (mut reports, start) = (HealthReports::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (seconds, ready, since) in [
            (0, true, Some(0)),
            (1, true, Some(0)),
            (2, false, None),
            (3, true, Some(3)),
            (20, true, Some(20)),
        ] {
            reports.record(at(seconds), 0, ready, vec![0]);
            assert_eq!(reports.ready_since(at(seconds), 0), since.map(at));
        }
    }
}
