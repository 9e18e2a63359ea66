//! Diagnoses the cluster in the background, for a client that keeps retrying.

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::{ClusterFault, diagnose, with_faults};
use crate::{Kafka, spawn_detached};
use handstamp_core::sync::lock;

/// The time from the end of a diagnosis until the next may start.
const INTERVAL: Duration = Duration::from_mins(1);

/// Logs the cluster's faults when requests fail. Clones share their findings.
#[derive(Clone, Debug)]
pub struct FaultReporter {
    kafka: Kafka,
    group: Option<Arc<str>>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    is_running: bool,
    ended_at: Option<Instant>,
    faults: Vec<ClusterFault>,
}

impl FaultReporter {
    pub fn new(kafka: &Kafka, group: Option<Arc<str>>) -> Self {
        Self { kafka: kafka.clone(), group, state: Arc::default() }
    }

    /// Starts a diagnosis for a client of these topics, unless one is running or has just ended.
    pub fn request_failed<'a>(&self, topics: impl IntoIterator<Item = &'a str>) {
        let mut state = lock(&self.state);
        if state.is_running || state.ended_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        state.is_running = true;
        let topics: Vec<_> = topics.into_iter().map(str::to_owned).collect();
        let Self { kafka, group, state: shared } = self.clone();
        let name = group.clone();
        let diagnosis = spawn_detached(move || {
            let topics: Vec<_> = topics.iter().map(String::as_str).collect();
            diagnose(&kafka, &topics, name.as_deref().as_slice())
        });
        tokio::spawn(async move {
            let faults = diagnosis.await.unwrap_or_default();
            for fault in &faults {
                tracing::warn!(group = group.as_deref(), "Kafka: {fault}");
            }
            *lock(&shared) = State { is_running: false, ended_at: Some(Instant::now()), faults };
        });
    }

    /// Returns the text of an error, followed by the faults of a recent diagnosis.
    pub(crate) fn explained(&self, error: impl Display) -> String {
        let state = lock(&self.state);
        let is_recent = state.ended_at.is_some_and(|at| at.elapsed() < INTERVAL * 2);
        with_faults(error, if is_recent { &state.faults } else { &[] })
    }
}
