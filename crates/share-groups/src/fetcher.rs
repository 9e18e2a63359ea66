//! Fetches a member's partitions from their leaders.
//!
//! Nothing is prefetched: a record's lock starts when the broker sends it, so the worker must hold and renew every one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use handstamp_core::sync::lock;
use krafka::__private::kafka_metadata;
use krafka::{ConsumerRecord, KrafkaError};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::coordinator::Coordinator;
use crate::error::remedy;
use crate::membership::{Member, Membership};
use crate::session::{FetchPlan, Fetched, ShareSession};

/// How long a broker waits for records. It is short because a session's acknowledgements queue behind its fetch.
const MAX_WAIT_MS: i32 = 100;
const IDLE_DELAY: Duration = Duration::from_millis(100);
/// The shortest pause before a failed broker is tried again, and between metadata refreshes.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Records, and the session that holds their locks.
pub(crate) type Acquired = (Arc<ShareSession>, Vec<ConsumerRecord>);

pub(crate) struct Fetcher {
    member: Arc<Member>,
    coordinator: Arc<Coordinator>,
    /// Set by the first fetch, because a member that does not fetch would keep partitions from the others.
    membership: OnceLock<Membership>,
    state: Mutex<FetcherState>,
}

#[derive(Default)]
struct FetcherState {
    sessions: BTreeMap<i32, Arc<ShareSession>>,
    /// When each failed broker may be tried again.
    retry_at: BTreeMap<i32, Instant>,
    refreshed_at: Option<Instant>,
    /// Why the latest round failed, if every leader returned an error and no record.
    outage: Option<KrafkaError>,
    rounds: usize,
    had_records: bool,
    /// The mean size of the latest records after decompression. The broker limits only their compressed size.
    record_size: usize,
}

impl Fetcher {
    pub fn new(member: Arc<Member>, coordinator: Arc<Coordinator>) -> Self {
        Self { member, coordinator, membership: OnceLock::new(), state: Mutex::default() }
    }

    /// Asks each leader once, for `room` records in total.
    pub async fn fetch(&self, room: usize, max_bytes: usize) -> Result<Vec<Acquired>, KrafkaError> {
        let membership = self
            .membership
            .get_or_init(|| Membership::join(Arc::clone(&self.member), Arc::clone(&self.coordinator)));
        let partitions = membership.partitions()?;
        let has_partitions = !partitions.is_empty();
        let (plans, mut is_stale) = self.plan(partitions, room, max_bytes);
        let (started, may_wait) = (Instant::now(), plans.iter().all(|(_, plan)| plan.max_wait_ms > 0));
        let mut fetches = Vec::new();
        for (broker, plan) in plans {
            fetches.push(self.fetch_from(broker, plan));
        }
        let (mut acquired, mut failure) = (Vec::new(), None);
        let results = join_all(fetches).await;
        let errors = results.iter().map(|result| match result {
            Ok((_, Fetched { records, error })) => error.as_ref().filter(|_| records.is_empty()),
            Err(error) => Some(error),
        });
        if !has_partitions || !results.is_empty() {
            let errors: Option<Vec<_>> = errors.collect();
            lock(&self.state).outage = errors.and_then(|mut errors| errors.pop()).cloned();
        }
        for result in results {
            let error = match result {
                Ok((session, Fetched { records, error })) => {
                    acquired.extend((!records.is_empty()).then_some((session, records)));
                    error
                }
                Err(error) => Some(error),
            };
            if let Some(error) = error {
                debug!(%error, "a share fetch failed");
                is_stale = true;
                failure = failure.or(remedy(&error).is_some().then_some(error));
            }
        }
        if is_stale {
            self.refresh_metadata();
        }
        self.measure(&acquired);
        if acquired.is_empty() {
            if let Some(error) = failure {
                return Err(error);
            }
            // A broker whose log is shorter than the group's position answers at once.
            if may_wait || is_stale {
                sleep_until(started + IDLE_DELAY).await;
            }
        }
        Ok(acquired)
    }

    /// Returns why the member cannot receive, if its coordinator or all its leaders are down. A fetch does not
    /// fail for that, because reopening the source would cost every in-flight record a delivery.
    pub fn outage(&self) -> Option<KrafkaError> {
        self.membership.get()?.outage().or_else(|| lock(&self.state).outage.clone())
    }

    /// Releases all records and leaves the group.
    pub async fn close(&self) {
        let sessions = std::mem::take(&mut lock(&self.state).sessions);
        let mut closes = Vec::new();
        for session in sessions.values() {
            closes.push(session.close());
        }
        if let Some(membership) = self.membership.get() {
            join(join_all(closes), membership.leave()).await;
        }
    }

    fn measure(&self, acquired: &[Acquired]) {
        let records = acquired.iter().flat_map(|(_, records)| records);
        let bytes: usize = records.clone().filter_map(|record| record.value.as_ref()).map(Bytes::len).sum();
        let mut state = lock(&self.state);
        state.had_records = !acquired.is_empty();
        state.record_size = bytes.checked_div(records.count()).unwrap_or(state.record_size);
    }

    /// Divides the room among the leaders. Also returns whether a partition has no known leader.
    fn plan(&self, partitions: Vec<i32>, room: usize, max_bytes: usize) -> (Vec<(i32, FetchPlan)>, bool) {
        let client = &self.member.client;
        let (mut leaders, mut lacks_leader) = (BTreeMap::<i32, BTreeSet<i32>>::new(), false);
        for partition in partitions {
            match kafka_metadata(&client.cluster).leader(&client.topic, partition) {
                Some(leader @ 0..) => {
                    leaders.entry(leader).or_default().insert(partition);
                }
                _ => lacks_leader = true,
            }
        }
        let (mut state, now) = (lock(&self.state), Instant::now());
        let room = room.min(max_bytes / state.record_size.max(1)).max(1);
        state.retry_at.retain(|_, at| *at > now);
        let mut leaders: Vec<_> =
            leaders.into_iter().filter(|(id, _)| !state.retry_at.contains_key(id)).collect();
        // An idle broker must not delay the records of a busy one.
        let max_wait_ms = if state.had_records && leaders.len() > 1 { 0 } else { MAX_WAIT_MS };
        // The brokers are asked round-robin when there is not room for a record from each.
        state.rounds = state.rounds.wrapping_add(1);
        let first = state.rounds % leaders.len().max(1);
        leaders.rotate_left(first);
        leaders.truncate(room);
        let brokers = leaders.len().max(1);
        let share = |total: usize| i32::try_from(total / brokers).unwrap_or(i32::MAX).max(1);
        let (max_records, max_bytes) = (share(room), share(max_bytes));
        let plan = |(id, partitions)| (id, FetchPlan { partitions, max_records, max_bytes, max_wait_ms });
        (leaders.into_iter().map(plan).collect(), lacks_leader)
    }

    async fn fetch_from(
        &self,
        broker: i32,
        plan: FetchPlan,
    ) -> Result<(Arc<ShareSession>, Fetched), KrafkaError> {
        let started = Instant::now();
        let result = match self.session(broker).await {
            Ok(session) => Arc::clone(&session).fetch(plan).await.map(|fetched| (session, fetched)),
            Err(error) => Err(error),
        };
        if result.is_err() {
            // A broker that times out delays the whole round, so it pauses for longer than one that refuses.
            let delay = RETRY_DELAY.max(2 * started.elapsed());
            lock(&self.state).retry_at.insert(broker, Instant::now() + delay);
        }
        result
    }

    async fn session(&self, broker: i32) -> Result<Arc<ShareSession>, KrafkaError> {
        let existing = lock(&self.state).sessions.get(&broker).cloned();
        if let Some(session) = existing.filter(|session| !session.has_ended()) {
            return Ok(session);
        }
        let known = kafka_metadata(&self.member.client.cluster).broker(broker);
        let known = known.ok_or_else(|| crate::error::unanswered("a partition's leader"))?;
        let session = Arc::new(ShareSession::connect(Arc::clone(&self.member), known.address()).await?);
        lock(&self.state).sessions.insert(broker, Arc::clone(&session));
        Ok(session)
    }

    /// Refreshes the leaders in the background, because the locks of fetched records are already running.
    pub fn refresh_metadata(&self) {
        let mut state = lock(&self.state);
        if state.refreshed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            return;
        }
        state.refreshed_at = Some(Instant::now());
        let client = Arc::clone(&self.member.client);
        tokio::spawn(async move {
            if let Err(error) = kafka_metadata(&client.cluster).force_refresh(Some(&[&*client.topic])).await {
                debug!(%error, "failed to refresh the topic's metadata");
            }
        });
    }
}
