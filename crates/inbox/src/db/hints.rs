//! Tells this process's pollers that an event or a job may soon commit.
//!
//! A caller's transaction does not reveal its pool, so a hint reaches the pollers of every database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::sleep;

use handstamp_core::sync::lock;
use handstamp_flow::Millis;
use handstamp_flow::poll::EarlyPolls;

static LISTENERS: Mutex<Vec<Weak<HintListener>>> = Mutex::new(Vec::new());

/// Announces a write for a consumer or a destination.
pub(crate) fn send(kind: WorkKind, name: &str) {
    for listener in lock(&LISTENERS).iter().filter_map(Weak::upgrade) {
        listener.receive(kind, name);
    }
}

/// Returns whether a worker of this process runs a consumer with this name.
pub(crate) fn is_polled_here(consumer: &str) -> bool {
    lock(&LISTENERS).iter().filter_map(Weak::upgrade).any(|listener| listener.consumers.contains(&consumer))
}

/// Receives the hints for one poller.
pub struct HintListener {
    consumers: Vec<&'static str>,
    has_outbox: bool,
    polls: Mutex<BTreeMap<(WorkKind, String), EarlyPolls>>,
    changed: Notify,
    clock_origin: Instant,
}

impl HintListener {
    #[must_use]
    pub fn register(consumers: Vec<&'static str>, has_outbox: bool) -> Arc<Self> {
        let listener = Arc::new(Self {
            consumers,
            has_outbox,
            polls: Mutex::default(),
            changed: Notify::new(),
            clock_origin: Instant::now(),
        });
        let mut listeners = lock(&LISTENERS);
        listeners.retain(|other| other.strong_count() > 0);
        listeners.push(Arc::downgrade(&listener));
        listener
    }

    /// Completes when an early poll is due.
    pub async fn until_due(&self) {
        loop {
            let due = lock(&self.polls).values().filter_map(EarlyPolls::due).min();
            let delay = Duration::from(due.unwrap_or_default()).saturating_sub(self.clock_origin.elapsed());
            tokio::select! {
                () = sleep(delay), if due.is_some() => return,
                () = self.changed.notified() => {}
            }
        }
    }

    /// Records what a poll found, and returns the part that was hinted.
    #[must_use]
    pub fn polled(&self, started: Instant, work: &BTreeSet<(WorkKind, String)>) -> Vec<(WorkKind, String)> {
        let started = Millis::from(started.saturating_duration_since(self.clock_origin));
        let mut hinted = Vec::new();
        for (subject, polls) in &mut *lock(&self.polls) {
            if polls.polled(started, work.contains(subject)) {
                hinted.push(subject.clone());
            }
        }
        hinted
    }

    fn receive(&self, kind: WorkKind, name: &str) {
        let is_polled =
            if kind == WorkKind::Events { self.has_outbox } else { self.consumers.contains(&name) };
        let now = Millis::from(self.clock_origin.elapsed());
        if is_polled && lock(&self.polls).entry((kind, name.to_owned())).or_default().hint(now) {
            self.changed.notify_one();
        }
    }
}

/// What a poll can find for a consumer or a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKind {
    Paused,
    /// Waiting messages whose time has come.
    Due,
    /// Waiting messages that are scheduled, or wait for others.
    Waiting,
    /// Open dead letters with an event key.
    Parked,
    /// Dead letters that failed and have no retry.
    Unretried,
    /// Outbox events.
    Events,
    /// Timers whose time has come.
    Timers,
    /// Repeating timers whose time has come, or a schedule that no worker declares any more.
    Schedules,
}
