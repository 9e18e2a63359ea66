//! Keeps probing a call for lock waits while its runtime is blocked.
//!
//! A handler that blocks its thread also stops the probes of its task, and can stop the runtime's timers and sockets. Its
//! call would then not count. So one thread, with its own runtime and one connection for each pool, sends the probes that are overdue.

use std::any::Any;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use sqlx::{Connection, Pool};
use tokio::time::Instant;

use super::TransactionStore;
use super::locks::{PROBE_TIMEOUT, Watched};
use crate::db::within;
use handstamp_core::sync::lock;
use handstamp_flow::{Interruption, LockProbe, LockWatch, Millis};

/// How often the thread looks for overdue probes, while any call runs.
const INTERVAL: Duration = Duration::from_millis(50);

/// How long a probe may be under way before the thread sends another. A call's own may first wait for a full pool.
const RETRY_DELAY: Millis = Millis(175);

static CALLS: Mutex<Vec<Weak<dyn Overdue>>> = Mutex::new(Vec::new());
/// Without the thread, a call that blocks is rerun.
static THREAD: LazyLock<Option<Thread>> = LazyLock::new(|| {
    let spawned = thread::Builder::new().name("handstamp-locks".to_owned()).spawn(probe_overdue_calls);
    spawned.ok().map(|handle| handle.thread().clone())
});

/// What the probes of both threads have shown about one call.
#[derive(Debug)]
pub(super) struct Observations {
    pub(super) watch: LockWatch,
    /// The first reason to roll the call back.
    pub(super) interruption: Option<Interruption>,
    /// When the latest probe was sent.
    last_sent: Millis,
    /// The same for those that succeeded.
    last_seen: Millis,
}

/// One step of a transaction, whose lock waits are watched.
pub(super) struct ObservedCall<DB: TransactionStore> {
    options: Arc<<DB::Connection as Connection>::Options>,
    transaction: u64,
    /// The time without a successful probe after which the thread sends one. The call's own task is faster.
    patience: Option<Millis>,
    started: Instant,
    pub(super) observations: Mutex<Observations>,
}

impl<DB: TransactionStore> ObservedCall<DB> {
    pub(super) fn new(pool: &Pool<DB>, watched: &Watched) -> Arc<Self> {
        let (limits, never) = (watched.limits, Millis(0));
        let watch = LockWatch::new(limits);
        // A probe must see a wait before the server ends it with an error that SQL can catch.
        let deadlines =
            [limits.timeout.map(|timeout| timeout.0 / 2), limits.deadlock.map(|check| check.0 * 3 / 4)];
        Arc::new(Self {
            options: pool.connect_options(),
            transaction: watched.transaction,
            patience: deadlines.into_iter().flatten().min().map(Millis),
            started: Instant::now(),
            observations: Mutex::new(Observations {
                watch,
                interruption: None,
                last_sent: never,
                last_seen: never,
            }),
        })
    }

    /// Lets the thread probe this call until it is dropped.
    pub(super) fn register(self: &Arc<Self>) {
        if self.patience.is_some() {
            let mut calls = lock(&CALLS);
            calls.push(Arc::<Self>::downgrade(self));
            if let (1, Some(thread)) = (calls.len(), &*THREAD) {
                thread.unpark();
            }
        }
    }

    pub(super) fn now(&self) -> Millis {
        self.started.elapsed().into()
    }

    /// Notes that a probe is being sent, and returns the time.
    pub(super) fn sending(&self) -> Millis {
        let now = self.now();
        lock(&self.observations).last_sent = now;
        now
    }

    /// Evaluates a probe that has just been answered, unless the other thread has seen a later state.
    pub(super) fn probed(&self, sent: Millis, probe: LockProbe) -> Option<Interruption> {
        let mut seen = lock(&self.observations);
        if sent >= seen.last_seen && seen.interruption.is_none() {
            if probe != LockProbe::Failed {
                seen.last_seen = sent;
            }
            seen.interruption = seen.watch.probed(sent, self.now(), probe);
        }
        seen.interruption
    }
}

/// The connections of one round of probes, by the address of their pool's options. `None` has failed.
type RoundConnections = BTreeMap<usize, Option<Box<dyn RoundConnection>>>;

trait RoundConnection: Any {
    fn close(self: Box<Self>) -> LocalBoxFuture<'static, sqlx::Result<()>>;
}

impl<C: Connection + 'static> RoundConnection for C {
    fn close(self: Box<Self>) -> LocalBoxFuture<'static, sqlx::Result<()>> {
        Box::pin(Connection::close(*self))
    }
}

trait Overdue: Send + Sync {
    fn is_overdue(&self) -> bool;

    fn probe<'a>(&'a self, connections: &'a mut RoundConnections) -> LocalBoxFuture<'a, ()>;
}

impl<DB: TransactionStore> Overdue for ObservedCall<DB> {
    fn is_overdue(&self) -> bool {
        let (now, seen) = (self.now(), lock(&self.observations));
        self.patience.is_some_and(|patience| {
            let due = (seen.last_seen + patience).max(seen.last_sent + RETRY_DELAY);
            seen.interruption.is_none() && now >= due
        })
    }

    fn probe<'a>(&'a self, connections: &'a mut RoundConnections) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let slot = match connections.entry(Arc::as_ptr(&self.options).addr()) {
                Entry::Occupied(known) => known.into_mut(),
                // The pool's own connections belong to the blocked runtime.
                Entry::Vacant(new) => {
                    let opened = within(PROBE_TIMEOUT, DB::Connection::connect_with(&self.options)).await;
                    new.insert(opened.ok().map(|connection| Box::new(connection) as Box<dyn RoundConnection>))
                }
            };
            let sent = self.sending();
            let answer = match slot.as_deref_mut().and_then(|open| (open as &mut dyn Any).downcast_mut()) {
                Some(connection) => {
                    within(PROBE_TIMEOUT, DB::probe_locks(connection, self.transaction)).await.ok()
                }
                None => None,
            };
            slot.take_if(|_| answer.is_none());
            self.probed(sent, answer.unwrap_or(LockProbe::Failed));
        })
    }
}

fn probe_overdue_calls() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    loop {
        thread::sleep(INTERVAL);
        let running: Vec<_> = {
            let mut calls = lock(&CALLS);
            calls.retain(|call| call.strong_count() > 0);
            calls.clone()
        };
        if running.is_empty() {
            thread::park();
        }
        // Holding the calls keeps the addresses of their options distinct.
        let overdue: Vec<_> =
            running.iter().filter_map(Weak::upgrade).filter(|call| call.is_overdue()).collect();
        if let (Ok(runtime), [_, ..]) = (&runtime, &overdue[..]) {
            runtime.block_on(probe_round(&overdue));
        }
    }
}

async fn probe_round(calls: &[Arc<dyn Overdue>]) {
    let mut connections = RoundConnections::new();
    for call in calls {
        call.probe(&mut connections).await;
    }
    for connection in connections.into_values().flatten() {
        let _dropped = within(PROBE_TIMEOUT, connection.close()).await;
    }
}
