//! Polls for all of a worker's parts at once. A part that has found nothing to do waits for [`KnownWork`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::MaintenanceTask;
use handstamp_core::error::BoxError;
use handstamp_flow::poll::{RecentRows, ScanBackoff};
use handstamp_flow::relay::RelayScheduler;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::hints::HintListener;
pub use handstamp_inbox::db::hints::WorkKind;
use handstamp_inbox::db::id_sequences;
use handstamp_inbox::outbox::EventWriter;
use handstamp_inbox::server;
use handstamp_inbox::status::poll;
use handstamp_inbox::transaction::SharedConnection;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Findings {
    work: BTreeSet<(WorkKind, String)>,
    recent: RecentRows,
}

type Wakers = BTreeMap<(WorkKind, String), Arc<Notify>>;

/// What the last poll found. Without one, any work may exist, so each part polls and reports errors by itself.
#[derive(Clone, Debug, Default)]
pub struct KnownWork {
    findings: watch::Sender<Option<Findings>>,
    wakers: Arc<Mutex<Wakers>>,
}

impl KnownWork {
    /// Returns whether work may exist for a consumer or destination, or with `None` for any.
    #[must_use]
    pub fn has(&self, kind: WorkKind, name: Option<&str>) -> bool {
        may_have(self.findings.borrow().as_ref(), kind, name)
    }

    /// Completes once [`Self::has`] is true.
    pub async fn until(&self, kind: WorkKind, name: Option<&str>) {
        // This holds a sender, so the channel never closes.
        drop(self.findings.subscribe().wait_for(|found| may_have(found.as_ref(), kind, name)).await);
    }

    /// Completes once work that this process wrote has committed, or another has announced some, even if that was before the call.
    pub async fn until_hinted(&self, kind: WorkKind, name: &str) {
        self.waker((kind, name.to_owned())).notified().await;
    }

    /// Completes [`Self::until_hinted`], because this process has committed such work.
    pub fn hint(&self, kind: WorkKind, name: &str) {
        self.waker((kind, name.to_owned())).notify_one();
    }

    pub(super) fn waker(&self, subject: (WorkKind, String)) -> Arc<Notify> {
        self.wakers.lock().unwrap_or_else(PoisonError::into_inner).entry(subject).or_default().clone()
    }

    #[must_use]
    pub fn recent(&self) -> RecentRows {
        self.findings.borrow().as_ref().map_or_default(|found| found.recent)
    }

    /// Returns the least time between two scans of a whole table.
    pub(crate) fn backoff(&self) -> Duration {
        self.recent().backoff.into()
    }
}

fn may_have(found: Option<&Findings>, kind: WorkKind, name: Option<&str>) -> bool {
    found.is_none_or(|found| {
        found.work.iter().any(|work| work.0 == kind && name.is_none_or(|name| name == work.1))
    })
}

pub struct Poller<DB: Store> {
    connection: SharedConnection<DB>,
    known: KnownWork,
    hints: Arc<HintListener>,
    consumers: Vec<&'static str>,
    has_outbox: bool,
    /// The writer of a standby relay, which needs the outbox polled once its process has published.
    standby: Option<Arc<EventWriter>>,
    period: Duration,
    scan_backoff: ScanBackoff,
    clock_origin: Instant,
    /// What polls have found since the last full scan began. It stands for the older rows until the next.
    work: BTreeSet<(WorkKind, String)>,
    last_ids: [i64; 3],
}

impl<DB: Store> Poller<DB> {
    /// Creates a poller that runs at least every `period`.
    pub fn new(
        connection: &SharedConnection<DB>,
        known: &KnownWork,
        consumers: Vec<&'static str>,
        has_outbox: bool,
        standby: Option<Arc<EventWriter>>,
        period: Duration,
    ) -> Self {
        Self {
            connection: connection.clone(),
            known: known.clone(),
            hints: HintListener::register(
                server::address(connection.pool()),
                DB::WRITERS,
                consumers.clone(),
                has_outbox || standby.is_some(),
            ),
            consumers,
            has_outbox,
            standby,
            period: period.min(RelayScheduler::POLL_INTERVAL.into()),
            scan_backoff: ScanBackoff::default(),
            clock_origin: Instant::now(),
            work: BTreeSet::new(),
            last_ids: [i64::MAX; 3],
        }
    }

    async fn poll(&mut self) -> Result<Findings, BoxError> {
        let started = Instant::now();
        if self.standby.take_if(|writer| writer.needs_relay(self.connection.pool())).is_some() {
            (self.has_outbox, self.scan_backoff) = (true, ScanBackoff::default());
        }
        let recent = self.scan_backoff.start(self.clock_origin.elapsed().into());
        let polled = poll::run(&self.connection, &self.consumers, self.has_outbox, recent).await?;
        if recent.is_none() {
            self.scan_backoff.scanned(
                self.clock_origin.elapsed().into(),
                started.elapsed().into(),
                polled.rows,
            );
            self.work.clear();
        }
        // This is the first poll, or the database has moved since the last.
        if polled.last_ids.iter().zip(&self.last_ids).any(|(now, before)| now < before) {
            id_sequences::repair(self.connection.pool()).await?;
        }
        self.last_ids = polled.last_ids;
        for subject in self.hints.polled(started, &polled.work) {
            self.known.waker(subject).notify_one();
        }
        self.work.extend(polled.work);
        Ok(Findings { work: self.work.clone(), recent: self.scan_backoff.polled(polled.last_ids) })
    }
}

impl<DB: Store> MaintenanceTask for Poller<DB> {
    const ACTIVITY: &'static str = "polling for work";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let polled = self.poll().await;
        let found = polled.as_ref().ok();
        self.known
            .findings
            .send_if_modified(|known| std::mem::replace(known, found.cloned()).as_ref() != found);
        polled.map(|_| self.period)
    }

    async fn wait(&mut self, delay: Duration) {
        let has_succeeded = self.known.findings.borrow().is_some();
        let known = &self.known;
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.hints.until_due(|subject| known.waker(subject.clone()).notify_one()), if has_succeeded => {}
        }
    }

    async fn finish(&mut self) {
        self.connection.release().await;
    }
}

impl<DB: Store> Drop for Poller<DB> {
    fn drop(&mut self) {
        self.known.findings.send_replace(None);
    }
}
