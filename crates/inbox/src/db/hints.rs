//! Tells this process's pollers that an event or a job has committed, or may soon.
//!
//! A caller's transaction reveals neither its pool nor its commit, so its hint reaches the pollers of every database at once.
//! A handler's hints wait for its commit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use handstamp_core::sync::lock;
use handstamp_flow::Millis;
use handstamp_flow::poll::EarlyPolls;

static LISTENERS: Mutex<Vec<Weak<HintListener>>> = Mutex::new(Vec::new());

tokio::task_local! {
    static DEFERRED: RefCell<BTreeSet<(WorkKind, String)>>;
}

/// Announces a write for a consumer or a destination. A write through an `Outbox` is not `by_handler`, because it can be
/// in any transaction.
pub(crate) fn send(kind: WorkKind, name: &str, by_handler: bool) {
    if !by_handler
        || DEFERRED.try_with(|deferred| deferred.borrow_mut().insert((kind, name.to_owned()))).is_err()
    {
        deliver(kind, name, None);
    }
}

/// Runs work that commits in the database at this address if it succeeds, and announces its handlers' writes afterwards.
pub(crate) async fn after_commit<T, E>(
    address: impl Fn() -> String,
    work: impl Future<Output = Result<T, E>> + Unpin,
) -> Result<T, E> {
    let (result, written) =
        DEFERRED.scope(RefCell::default(), async { (work.await, DEFERRED.with(RefCell::take)) }).await;
    for (kind, name) in written {
        // A commit that got no answer may have succeeded.
        deliver(kind, &name, result.is_ok().then(&address).as_deref());
    }
    result
}

fn deliver(kind: WorkKind, name: &str, committed_in: Option<&str>) {
    for listener in lock(&LISTENERS).iter().filter_map(Weak::upgrade) {
        listener.receive(kind, name, committed_in);
    }
}

/// Returns whether a worker of this process runs a consumer with this name.
pub(crate) fn is_polled_here(consumer: &str) -> bool {
    lock(&LISTENERS).iter().filter_map(Weak::upgrade).any(|listener| listener.consumers.contains(&consumer))
}

/// Receives the hints for one poller.
pub struct HintListener {
    /// Its database's address.
    database: String,
    /// How many transactions can write there at once.
    writers: usize,
    consumers: Vec<&'static str>,
    has_outbox: bool,
    polls: Mutex<BTreeMap<(WorkKind, String), EarlyPolls>>,
    changed: Notify,
    clock_origin: Instant,
}

impl HintListener {
    #[must_use]
    pub fn register(
        database: String,
        writers: usize,
        consumers: Vec<&'static str>,
        has_outbox: bool,
    ) -> Arc<Self> {
        let listener = Arc::new(Self {
            database,
            writers,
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

    /// Completes when an early poll is due. Until then, it calls `wake` for the writes that are known to have committed.
    pub async fn until_due(&self, wake: impl Fn(&(WorkKind, String))) {
        loop {
            let now = self.clock_origin.elapsed();
            let due = lock(&self.polls)
                .iter_mut()
                .filter_map(|(subject, polls)| {
                    if polls.take_wakeup(now.into()) {
                        wake(subject);
                    }
                    polls.due()
                })
                .min();
            let delay = Duration::from(due.unwrap_or_default()).saturating_sub(now);
            if due.is_some() && delay.is_zero() {
                return;
            }
            tokio::select! {
                () = sleep(delay), if due.is_some() => {}
                () = self.changed.notified() => {}
            }
        }
    }

    /// Records what a poll found, and returns the part that was hinted.
    #[must_use]
    pub fn polled(&self, started: Instant, work: &BTreeSet<(WorkKind, String)>) -> Vec<(WorkKind, String)> {
        let took = started.elapsed().into();
        let started = Millis::from(started.saturating_duration_since(self.clock_origin));
        let mut hinted = Vec::new();
        for (subject, polls) in &mut *lock(&self.polls) {
            if polls.polled(started, took, work.contains(subject)) {
                hinted.push(subject.clone());
            }
        }
        hinted
    }

    fn receive(&self, kind: WorkKind, name: &str, committed_in: Option<&str>) {
        let is_polled =
            if kind == WorkKind::Events { self.has_outbox } else { self.consumers.contains(&name) };
        if !is_polled {
            return;
        }
        let mut all = lock(&self.polls);
        let polls = all.entry((kind, name.to_owned())).or_insert_with(|| EarlyPolls::new(self.writers));
        let before = polls.due();
        if committed_in == Some(&self.database) {
            polls.committed();
        } else {
            polls.hint(self.clock_origin.elapsed().into());
        }
        if polls.due() != before {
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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn here() -> String {
        "here".to_owned()
    }

    /// Returns whether a listener wakes its consumer at once, and whether it wants a poll.
    fn reaction(listener: &HintListener) -> (bool, bool) {
        let is_woken = std::cell::Cell::new(false);
        listener.until_due(|_| is_woken.set(true)).now_or_never();
        (is_woken.get(), lock(&listener.polls).values().any(|polls| polls.due().is_some()))
    }

    #[tokio::test]
    async fn only_a_commit_in_its_own_database_wakes_a_consumer_without_a_poll() {
        for result in [Ok(()), Err(())] {
            let own = HintListener::register(here(), 1, vec!["hinted"], false);
            let other = HintListener::register("elsewhere".to_owned(), 1, vec!["hinted"], false);
            let work = pin!(async {
                send(WorkKind::Due, "hinted", true);
                assert_eq!([reaction(&own), reaction(&other)], [(false, false); 2]);
                result
            });
            assert_eq!(after_commit(here, work).await, result);
            assert_eq!(
                [reaction(&own), reaction(&other)],
                [(result.is_ok(), result.is_err()), (false, true)]
            );
        }
    }

    #[tokio::test]
    async fn a_write_through_an_outbox_does_not_wait_for_the_handler_that_makes_it() {
        let listener = HintListener::register(here(), 1, vec!["progress"], false);
        let work = pin!(async {
            send(WorkKind::Due, "progress", false);
            Ok::<_, ()>(reaction(&listener))
        });
        assert_eq!(after_commit(here, work).await, Ok((false, true)));
    }
}
