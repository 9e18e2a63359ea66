//! An open source. It combines the group's deliveries with the audit's rereads.

use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use handstamp_core::source::{Backlog, Delivery, Demand, SourceError, Terms};
use handstamp_core::sync::lock;
use krafka::__private::kafka_metadata;
use krafka::error::ErrorCode;
use tracing::{error, info, warn};

use crate::audit::{Audit, AuditConfig};
use crate::client::Client;
use crate::coordinator::Coordinator;
use crate::error::{classify, code};
use crate::fetcher::Fetcher;
use crate::membership::Member;
use crate::offsets::{self, Snapshot};
use crate::session::ShareSession;
use crate::settings::{self, Settings};
use crate::survey::survey;
use crate::{records, reread, start};

const REREAD_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The most that one fetch asks for. The client holds a response several times over while it decodes it.
const FETCH_BYTES: usize = 2 << 20;

/// A record's position, and what acknowledges it.
#[derive(Debug)]
pub struct ShareReceipt {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) holder: Holder,
}

#[derive(Debug)]
pub(crate) enum Holder {
    Session(Weak<ShareSession>),
    /// A reread record has no lock.
    Audit(Weak<Mutex<Audit>>),
}

pub(crate) struct Reader {
    member: Arc<Member>,
    coordinator: Arc<Coordinator>,
    fetcher: Fetcher,
    settings: Settings,
    max_bytes: usize,
    audit: Arc<Mutex<Audit>>,
    /// Keeps snapshots in the order in which they were taken.
    observing: tokio::sync::Mutex<()>,
    schedule: Mutex<RereadSchedule>,
}

/// Alternates between fetching and rereading, and among the partitions to reread.
#[derive(Default)]
struct RereadSchedule {
    count: usize,
    reread_after: Option<Instant>,
    is_rereading: bool,
}

impl Reader {
    pub async fn open(client: Arc<Client>, demand: &Demand) -> Result<Self, SourceError> {
        let coordinator = Arc::new(Coordinator::new(Arc::clone(&client)));
        let mut snapshot = offsets::snapshot(&client, &coordinator).await.map_err(classify)?;
        // A partition without a leader cannot get its start offset.
        let needs_starts =
            demand.bookmark.is_none() || !snapshot.has_group || start::is_renamed(&client, demand);
        if needs_starts && !snapshot.offline.is_empty() {
            let offline = &snapshot.offline;
            return Err(SourceError::unavailable(format!(
                "partitions {offline:?} have no leader; start their brokers"
            )));
        }
        let settings = settings::prepare(&client).await?;
        let config = AuditConfig {
            delivery_limit: settings.delivery_limit,
            // The coordinator notices a crash within a session timeout, and a member an expired lock within a lock.
            grace: settings.session_timeout + settings.lock,
            max_in_flight: settings.max_in_flight,
            reach: settings.reach,
        };
        let mut audit = Audit::new(config, snapshot.topic_id, demand.bookmark.as_deref());
        start::resume(&client, &mut snapshot, &mut audit, demand).await.map_err(classify)?;
        match start::initialize(&client, &mut snapshot, &audit, demand).await {
            Ok(()) => {}
            Err(error)
                if matches!(error, krafka::KrafkaError::Timeout { .. })
                    || code(&error) == Some(ErrorCode::RequestTimedOut) =>
            {
                return Err(SourceError::unavailable(format!(
                    "{error}; with fewer than three brokers, lower their \
                     `share.coordinator.state.topic.replication.factor` and `share.coordinator.state.topic.min.isr`"
                )));
            }
            Err(error) if code(&error) != Some(ErrorCode::NonEmptyGroup) => return Err(classify(error)),
            Err(_) if snapshot.has_group => {
                return Err(SourceError::unavailable(
                    "cannot set start offsets while the share group has members; stop them, or use another group",
                ));
            }
            // Another worker has just created the group.
            Err(_) => snapshot = offsets::snapshot(&client, &coordinator).await.map_err(classify)?,
        }
        let member = Arc::new(Member::new(client, snapshot.topic_id, settings.lock));
        let reader = Self {
            fetcher: Fetcher::new(Arc::clone(&member), Arc::clone(&coordinator)),
            member,
            coordinator,
            settings,
            max_bytes: demand.max_bytes.min(FETCH_BYTES),
            audit: Arc::new(Mutex::new(audit)),
            observing: tokio::sync::Mutex::default(),
            schedule: Mutex::default(),
        };
        reader.observe(&mut snapshot).await?;
        if start::unblock(&reader.member.client, &snapshot, &reader.audit).await {
            reader.backlog().await?;
        }
        Ok(reader)
    }

    pub fn terms(&self) -> Terms {
        let (client, mut terms) = (&self.member.client, Terms::default());
        terms.hold = Some(self.settings.lock);
        terms.delivery_limit = Some(self.settings.delivery_limit);
        terms.window = self.settings.retention;
        terms.group = Some(client.group.clone());
        terms.server = kafka_metadata(&client.cluster).cluster_id().unwrap_or_default();
        terms.unordered = Some("read the topic with `consume`".into());
        terms.warnings.clone_from(&self.settings.warnings);
        terms
    }

    pub async fn receive(
        &self,
        room: usize,
        wait: Duration,
    ) -> Result<Vec<Delivery<ShareReceipt>>, SourceError> {
        let started = Instant::now();
        loop {
            let messages = lock(&self.audit).take_lost();
            if messages > 0 {
                let cause = "they left the topic before the group read them; raise its retention".into();
                return Err(SourceError::Lost { messages, cause });
            }
            let deliveries = match self.next_reread() {
                Some(suspect) => self.reread(suspect, room).await,
                None => self.fetch(room).await?,
            };
            if !deliveries.is_empty() || started.elapsed() >= wait {
                return Ok(deliveries);
            }
        }
    }

    /// Also advances the audit. Fails while the member cannot receive, so that an idle worker stops being ready.
    pub async fn backlog(&self) -> Result<Backlog, SourceError> {
        let _ordered = self.observing.lock().await;
        let mut snapshot =
            offsets::snapshot(&self.member.client, &self.coordinator).await.map_err(classify)?;
        if snapshot.topic_id != self.member.topic_id {
            return Err(SourceError::unavailable("the topic was recreated"));
        }
        if snapshot.partitions.is_empty() {
            return Err(SourceError::unavailable("no partition has a leader; start the topic's brokers"));
        }
        let limit = settings::delivery_limit(&self.member.client).await.map_err(classify)?;
        lock(&self.audit).set_delivery_limit(limit);
        self.observe(&mut snapshot).await?;
        if let Some(error) = self.fetcher.outage() {
            return Err(classify(error));
        }
        let (audit, mut backlog) = (lock(&self.audit), Backlog::default());
        backlog.messages = Some(audit.backlog(&snapshot));
        // The lag of a compacted topic includes deleted records.
        backlog.is_approximate = self.settings.has_gaps;
        backlog.bookmark = Some(audit.bookmark());
        Ok(backlog)
    }

    pub fn done_until(&self) -> Option<SystemTime> {
        lock(&self.audit).done_until()
    }

    pub async fn close(&self) {
        self.fetcher.close().await;
        self.member.client.close().await;
    }

    async fn observe(&self, snapshot: &mut Snapshot) -> Result<(), SourceError> {
        survey(&self.member.client, &self.settings, &self.audit, snapshot).await.map_err(classify)?;
        let (topic, deleted) =
            (&*self.member.client.topic, lock(&self.audit).observe(snapshot, Instant::now()));
        for (partition, offsets) in deleted {
            error!(
                topic,
                partition,
                ?offsets,
                "retention deleted records that may be unprocessed; raise the topic's retention"
            );
        }
        let blocked = lock(&self.audit).blocked();
        if !blocked.is_empty() {
            warn!(
                topic,
                partitions = ?blocked,
                "the share group is not advancing, so the worker reads these partitions directly; if this lasts while \
                 handlers succeed, stop all workers once"
            );
        }
        if !snapshot.offline.is_empty() {
            warn!(topic, partitions = ?snapshot.offline, "partitions have no leader; reading the others");
        }
        Ok(())
    }

    async fn fetch(&self, room: usize) -> Result<Vec<Delivery<ShareReceipt>>, SourceError> {
        let mut deliveries = Vec::new();
        for (session, records) in self.fetcher.fetch(room, self.max_bytes).await.map_err(classify)? {
            for record in records {
                let mut delivery = self.delivery(&record, Holder::Session(Arc::downgrade(&session)));
                delivery.deliveries = record.delivery_count.and_then(|count| count.try_into().ok());
                delivery.redelivered = delivery.deliveries != Some(1);
                delivery.reread = lock(&self.audit).may_repeat(record.partition, record.offset);
                delivery.identity = delivery.message.id().map(str::to_owned);
                deliveries.push(delivery);
            }
        }
        if !deliveries.is_empty() {
            lock(&self.audit).delivered();
        }
        Ok(deliveries)
    }

    /// Returns the offsets to reread, if this receive rereads instead of fetching.
    fn next_reread(&self) -> Option<(i32, Range<i64>)> {
        let (mut suspects, mut schedule) = (lock(&self.audit).suspects(), lock(&self.schedule));
        let was_rereading = std::mem::replace(&mut schedule.is_rereading, !suspects.is_empty());
        if schedule.is_rereading && !was_rereading {
            let topic = &*self.member.client.topic;
            info!(
                topic,
                ?suspects,
                "rereading records that the share group may have skipped; expect duplicates"
            );
        }
        schedule.count = schedule.count.wrapping_add(1);
        // A fetch from an idle topic waits, so most receives reread.
        let is_due =
            !schedule.count.is_multiple_of(4) && schedule.reread_after.is_none_or(|at| at <= Instant::now());
        let index = (schedule.count / 4).checked_rem(suspects.len()).filter(|_| is_due)?;
        Some(suspects.swap_remove(index))
    }

    async fn reread(&self, suspect: (i32, Range<i64>), room: usize) -> Vec<Delivery<ShareReceipt>> {
        let (client, partition, offset) = (&self.member.client, suspect.0, suspect.1.start);
        let (records, next) = match reread::read((client, self.member.topic_id), suspect, room).await {
            Ok(read) => read,
            // Failing the receive would close the source, and cost every in-flight record a delivery.
            Err(error) => {
                warn!(topic = &*client.topic, partition, offset, %error, "failed to reread records; retrying");
                self.fetcher.refresh_metadata();
                lock(&self.schedule).reread_after = Some(Instant::now() + REREAD_RETRY_DELAY);
                return Vec::new();
            }
        };
        lock(&self.audit).reread(partition, records.iter().map(|record| record.offset), offset..next);
        let mut deliveries = Vec::new();
        for record in &records {
            // No identity: the worker may still hold the group's delivery, and must acknowledge both.
            let mut delivery = self.delivery(record, Holder::Audit(Arc::downgrade(&self.audit)));
            // Rereads have no limit, so the worker need not store the record.
            (delivery.redelivered, delivery.deliveries) = (true, Some(1));
            delivery.reread = true;
            deliveries.push(delivery);
        }
        deliveries
    }

    fn delivery(&self, record: &krafka::ConsumerRecord, holder: Holder) -> Delivery<ShareReceipt> {
        let receipt = ShareReceipt { partition: record.partition, offset: record.offset, holder };
        Delivery::new(records::message(record, self.member.topic_id), receipt)
    }
}
