//! A share session: the fetches and acknowledgements of one member on one broker.
//!
//! Its requests are numbered and run one at a time. Each runs in its own task, so a caller's timeout cannot leave the
//! number unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use handstamp_core::source::{Settled, SourceError};
use krafka::__private::network::BrokerConnection;
use krafka::__private::protocol::{
    ApiKey, ShareAcknowledgeResponse, ShareFetchForgottenTopic, ShareFetchPartition, ShareFetchRequest,
    ShareFetchResponse, ShareFetchTopic,
};
use krafka::error::ErrorCode;
use krafka::{ConsumerRecord, KrafkaError};
use tokio::sync::Mutex;
use tracing::{debug, warn};

use crate::acknowledgement::{AckRequest, AckType, Ranges};
use crate::client::require;
use crate::error::{check, code};
use crate::membership::Member;
use crate::records;

/// The first version of `ShareFetch` and `ShareAcknowledge` with lock renewal and a strict record limit.
const VERSION: i16 = 2;
/// The acquire mode in which the broker never exceeds `max_records`.
const RECORD_LIMIT: i8 = 1;
const FINAL_EPOCH: i32 = -1;

pub(crate) struct FetchPlan {
    pub partitions: BTreeSet<i32>,
    pub max_records: i32,
    pub max_bytes: i32,
    pub max_wait_ms: i32,
}

#[derive(Default)]
pub(crate) struct Fetched {
    pub records: Vec<ConsumerRecord>,
    /// The error of a partition that returned nothing.
    pub error: Option<KrafkaError>,
}

pub(crate) struct ShareSession {
    member: Arc<Member>,
    has_ended: AtomicBool,
    state: Mutex<SessionState>,
}

struct SessionState {
    connection: BrokerConnection,
    /// The number of the next request. A fetch with 0 creates the session.
    epoch: i32,
    /// The partitions that the broker fetches for this session.
    partitions: BTreeSet<i32>,
    /// The partition and offset of each acquired record, with the earliest time at which its lock can have started.
    in_flight: BTreeMap<(i32, i64), Instant>,
}

impl SessionState {
    fn next_epoch(&mut self) -> i32 {
        let epoch = self.epoch;
        self.epoch = epoch.checked_add(1).unwrap_or(1);
        epoch
    }
}

impl ShareSession {
    pub async fn connect(member: Arc<Member>, address: &str) -> Result<Self, KrafkaError> {
        let connection = member.client.dial(address).await?;
        require(&connection, ApiKey::ShareFetch, VERSION)?;
        let state =
            SessionState { connection, epoch: 0, partitions: BTreeSet::new(), in_flight: BTreeMap::new() };
        Ok(Self { member, has_ended: AtomicBool::new(false), state: Mutex::new(state) })
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Acquires records. An error ends the session.
    pub async fn fetch(self: Arc<Self>, plan: FetchPlan) -> Result<Fetched, KrafkaError> {
        let task = tokio::spawn(async move {
            let mut state = self.state.lock().await;
            if self.has_ended() {
                return Ok(Fetched::default());
            }
            let fetched = self.acquire(&mut state, plan).await;
            if let Err(error) = &fetched {
                self.abandon(&mut state, error).await;
            }
            fetched
        });
        task.await.unwrap_or_else(|error| Err(KrafkaError::closed(error.to_string())))
    }

    /// Accepts or renews records, and returns one result for each.
    pub async fn settle(self: Arc<Self>, records: Vec<(i32, i64)>, kind: AckType) -> Vec<Settled> {
        let count = records.len();
        let task = tokio::spawn(async move {
            let mut state = self.state.lock().await;
            // One offset that the member does not hold would make the broker refuse its whole partition.
            let in_flight: BTreeSet<_> =
                records.iter().copied().filter(|record| state.in_flight.contains_key(record)).collect();
            let mut errors = BTreeMap::new();
            if !in_flight.is_empty() {
                match self.settle_in_flight(&mut state, &in_flight, kind).await {
                    Ok(transient) => errors = transient,
                    Err(error) => self.abandon(&mut state, &error).await,
                }
            }
            let result = |record: &(i32, i64)| match errors.get(&record.0) {
                _ if self.has_ended() || !in_flight.contains(record) => Settled::Expired,
                Some(error) if has_moved(error) => Settled::Expired,
                Some(error) => Settled::Failed(SourceError::unavailable(KrafkaError::clone(error))),
                None => Settled::Done,
            };
            records.iter().map(result).collect::<Vec<_>>()
        });
        task.await.unwrap_or_else(|_| (0..count).map(|_| Settled::Expired).collect())
    }

    /// Releases the in-flight records and disconnects.
    pub async fn close(&self) {
        let mut state = self.state.lock().await;
        if !self.has_ended.swap(true, Ordering::Relaxed) && state.epoch != 0 {
            // The broker releases only the records of partitions that are still in the session.
            let ranges = Ranges::of(state.in_flight.keys());
            let _released_on_disconnect =
                self.acknowledge(&state.connection, FINAL_EPOCH, &ranges, AckType::Release).await;
        }
        state.in_flight.clear();
        state.connection.close().await;
    }

    /// Disconnects, which makes the broker release the session's records.
    async fn abandon(&self, state: &mut SessionState, error: &KrafkaError) {
        let (topic, held) = (&*self.member.client.topic, state.in_flight.len());
        warn!(topic, held, %error, "a share session failed; the broker will redeliver its records");
        self.has_ended.store(true, Ordering::Relaxed);
        state.in_flight.clear();
        state.connection.close().await;
        // Even a session with nothing in flight may have lost the response to a fetch.
        self.member.report_loss();
    }

    async fn acquire(&self, state: &mut SessionState, plan: FetchPlan) -> Result<Fetched, KrafkaError> {
        self.reauthenticate(state).await?;
        let sent = Instant::now();
        let response = self.send_fetch(state, plan).await?;
        let (mut fetched, mut gaps) = (Fetched::default(), Ranges::default());
        for topic in response.responses {
            for partition in topic.partitions {
                if let Err(error) = check(partition.error_code, partition.error_message.as_deref()) {
                    // The broker can fail after it has locked records.
                    if code(&error) == Some(ErrorCode::UnknownServerError) {
                        let (topic, partition) = (&*self.member.client.topic, partition.partition_index);
                        warn!(topic, partition, %error, "the broker failed to fetch a partition; see its log");
                        self.member.report_loss();
                    }
                    fetched.error = Some(error);
                    continue;
                }
                let source = (&self.member.client.topic, partition.partition_index);
                let batches = partition.records.unwrap_or_default();
                fetched.records.extend(records::decode(
                    source,
                    batches,
                    partition.acquired_records,
                    &mut gaps,
                )?);
            }
        }
        let expected = state.in_flight.len() + fetched.records.len();
        state
            .in_flight
            .extend(fetched.records.iter().map(|record| ((record.partition, record.offset), sent)));
        // A record that arrives again had lost its lock.
        let mut has_lost = state.in_flight.len() < expected;
        if !gaps.0.is_empty() {
            let epoch = state.next_epoch();
            has_lost |= !self.acknowledge(&state.connection, epoch, &gaps, AckType::Gap).await?.is_empty();
        }
        if has_lost {
            self.member.report_loss();
        }
        Ok(fetched)
    }

    /// Returns the errors of the partitions that moved or need a retry. Fails if a lock is lost, because the broker does not say which.
    async fn settle_in_flight(
        &self,
        state: &mut SessionState,
        records: &BTreeSet<(i32, i64)>,
        kind: AckType,
    ) -> Result<BTreeMap<i32, KrafkaError>, KrafkaError> {
        self.reauthenticate(state).await?;
        let (epoch, ranges, sent) = (state.next_epoch(), Ranges::of(records), Instant::now());
        let errors = self.acknowledge(&state.connection, epoch, &ranges, kind).await?;
        if let Some(error) = errors.values().find(|error| !keeps_locks(error) && !has_moved(error)) {
            return Err(error.clone());
        }
        let mut is_late = false;
        // The new leader knows nothing of these deliveries, unless their locks had expired.
        state.in_flight.retain(|(partition, _), locked| {
            let is_gone = errors.get(partition).is_some_and(has_moved);
            is_late |= is_gone && locked.elapsed() >= self.member.lock;
            !is_gone
        });
        for record in records.iter().filter(|record| !errors.contains_key(&record.0)) {
            if kind == AckType::Accept {
                state.in_flight.remove(record);
            } else if let Some(locked) = state.in_flight.insert(*record, sent) {
                is_late |= locked.elapsed() >= self.member.lock;
            }
        }
        // The broker accepts the renewal of a record that it archived when the lock expired.
        if is_late {
            self.member.report_loss();
        }
        Ok(errors)
    }

    /// Moves the session to a new connection before the SASL login expires. The locks survive, because the broker
    /// ignores the disconnect of a session that was replaced.
    async fn reauthenticate(&self, state: &mut SessionState) -> Result<(), KrafkaError> {
        if !state.connection.needs_reauthentication() {
            return Ok(());
        }
        let connection = match self.member.client.dial(state.connection.address()).await {
            Ok(connection) => connection,
            Err(error) => {
                debug!(%error, "failed to log in again; using the old login until it expires");
                return Ok(());
            }
        };
        let old = std::mem::replace(&mut state.connection, connection);
        (state.epoch, state.partitions) = (0, BTreeSet::new());
        let empty = FetchPlan { partitions: BTreeSet::new(), max_records: 1, max_bytes: 1, max_wait_ms: 0 };
        let replaced = self.send_fetch(state, empty).await;
        old.close().await;
        replaced.map(drop)
    }

    async fn send_fetch(
        &self,
        state: &mut SessionState,
        plan: FetchPlan,
    ) -> Result<ShareFetchResponse, KrafkaError> {
        let topic_id = self.member.topic_id;
        let added: Vec<_> = plan
            .partitions
            .difference(&state.partitions)
            .map(|&partition_index| ShareFetchPartition {
                partition_index,
                acknowledgement_batches: Vec::new(),
            })
            .collect();
        let removed: Vec<_> = state.partitions.difference(&plan.partitions).copied().collect();
        let mut request = ShareFetchRequest {
            group_id: Some(self.member.client.group.clone()),
            member_id: Some(self.member.id.clone()),
            share_session_epoch: state.next_epoch(),
            max_wait_ms: plan.max_wait_ms,
            min_bytes: 1,
            max_bytes: plan.max_bytes,
            max_records: plan.max_records,
            batch_size: plan.max_records,
            topics: Vec::new(),
            forgotten_topics: Vec::new(),
        };
        if !added.is_empty() {
            request.topics.push(ShareFetchTopic { topic_id, partitions: added });
        }
        if !removed.is_empty() {
            request.forgotten_topics.push(ShareFetchForgottenTopic { topic_id, partitions: removed });
        }
        state.partitions = plan.partitions;
        let mut body = state
            .connection
            .send_request(ApiKey::ShareFetch, VERSION, |buffer| {
                request.encode_v2(buffer, RECORD_LIMIT, false)
            })
            .await?;
        let response = ShareFetchResponse::decode_v2(&mut body)?;
        state.connection.notify_throttle(response.throttle_time_ms);
        check(response.error_code, response.error_message.as_deref())?;
        Ok(response)
    }

    /// Returns the error of each partition whose acknowledgements the broker refused.
    async fn acknowledge(
        &self,
        connection: &BrokerConnection,
        session_epoch: i32,
        ranges: &Ranges,
        kind: AckType,
    ) -> Result<BTreeMap<i32, KrafkaError>, KrafkaError> {
        let member = &*self.member;
        let (group, topic_id) = (member.client.group.as_str(), member.topic_id);
        let request = AckRequest { group, member: &member.id, session_epoch, topic_id, kind, ranges };
        let mut body = connection
            .send_request(ApiKey::ShareAcknowledge, VERSION, |buffer| {
                request.encode(buffer);
                Ok(())
            })
            .await?;
        let response = ShareAcknowledgeResponse::decode_v2(&mut body)?;
        connection.notify_throttle(response.throttle_time_ms);
        check(response.error_code, response.error_message.as_deref())?;
        let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        Ok(partitions
            .filter_map(|partition| {
                let error = check(partition.error_code, partition.error_message.as_deref()).err()?;
                Some((partition.partition_index, error))
            })
            .collect())
    }
}

/// Returns whether the broker only failed to persist an acknowledgement. It then rolls the records back to acquired.
fn keeps_locks(error: &KrafkaError) -> bool {
    matches!(code(error), Some(ErrorCode::CoordinatorNotAvailable | ErrorCode::RequestTimedOut))
}

/// Returns whether the broker no longer leads the partition.
fn has_moved(error: &KrafkaError) -> bool {
    matches!(code(error), Some(ErrorCode::NotLeaderForPartition | ErrorCode::UnknownTopicOrPartition))
}
