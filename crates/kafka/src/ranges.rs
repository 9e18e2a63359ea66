//! Looks up the extent of many partitions' logs, so that an unreachable broker fails only its own.

use std::collections::BTreeMap;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::{Offset, TopicPartitionList};
use tokio::task::JoinSet;

use super::broker::{Broker, LookupError};
use super::client::REQUEST_TIMEOUT;
use super::rebalance::Consumer;
use super::{Topics, ffi};
use handstamp_flow::TopicPartition;
use handstamp_flow::truncation::LogRange;

const OPERATION: &str = "read the partition's offset range";

/// The extent of each partition's log and the epoch of its leader.
pub struct LogRanges(BTreeMap<TopicPartition, Result<LogRange, LookupError>>);

impl LogRanges {
    pub fn of(&self, tp: TopicPartition) -> Result<LogRange, LookupError> {
        let leaderless = LookupError::Code { what: OPERATION, code: RDKafkaErrorCode::LeaderNotAvailable };
        self.0.get(&tp).cloned().unwrap_or(Err(leaderless))
    }

    fn failed(tps: &[TopicPartition], error: &LookupError) -> Self {
        Self(tps.iter().map(|tp| (*tp, Err(error.clone()))).collect())
    }
}

impl Broker {
    /// Asks all leaders concurrently, each in requests of its own: librdkafka fails a whole request if one part fails.
    pub async fn log_ranges(&self, mut tps: Vec<TopicPartition>) -> LogRanges {
        tps.sort_unstable();
        let requested = tps.clone();
        let leaders =
            match self.request(move |consumer, topics| by_leader(consumer, topics, &requested)).await {
                Ok(leaders) => leaders,
                Err(error) => return LogRanges::failed(&tps, &error),
            };
        let mut lookups = JoinSet::new();
        for tps in leaders.into_values() {
            let (broker, requested) = (self.clone(), tps.clone());
            lookups.spawn(async move {
                let ranges = broker
                    .request(move |consumer, topics| Ok(leader_ranges(consumer, topics, &requested)))
                    .await;
                ranges.unwrap_or_else(|error| LogRanges::failed(&tps, &error))
            });
        }
        LogRanges(lookups.join_all().await.into_iter().flat_map(|ranges| ranges.0).collect())
    }
}

/// Groups sorted partitions by their leader's id, and leaves out those without a leader.
fn by_leader(
    consumer: &Consumer,
    topics: &Topics,
    tps: &[TopicPartition],
) -> Result<BTreeMap<i32, Vec<TopicPartition>>, LookupError> {
    let mut leaders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for tps in tps.chunk_by(|one, other| one.topic == other.topic) {
        let metadata = consumer
            .fetch_metadata(Some(topics.name(tps[0])), REQUEST_TIMEOUT)
            .map_err(|error| LookupError::of(OPERATION, &error))?;
        for found in metadata.topics().iter().flat_map(rdkafka::metadata::MetadataTopic::partitions) {
            let tp = TopicPartition { partition: found.id(), ..tps[0] };
            if found.leader() >= 0 && tps.binary_search(&tp).is_ok() {
                leaders.entry(found.leader()).or_default().push(tp);
            }
        }
    }
    Ok(leaders)
}

/// Asks one broker topic by topic, so that a denied topic fails only itself. A silent broker is asked only once.
fn leader_ranges(consumer: &Consumer, topics: &Topics, tps: &[TopicPartition]) -> LogRanges {
    let mut ranges = LogRanges(BTreeMap::new());
    let mut unanswered = None;
    for tps in tps.chunk_by(|one, other| one.topic == other.topic) {
        let lookup =
            || topic_ranges(consumer, topics, tps).map_err(|error| LookupError::of(OPERATION, &error));
        match unanswered.clone().map_or_else(lookup, Err) {
            Ok(found) => ranges.0.extend(tps.iter().copied().zip(found.into_iter().map(Ok))),
            Err(error) => {
                ranges.0.extend(LogRanges::failed(tps, &error).0);
                unanswered = error.is_unanswered().then_some(error);
            }
        }
    }
    ranges
}

fn topic_ranges(consumer: &Consumer, topics: &Topics, tps: &[TopicPartition]) -> KafkaResult<Vec<LogRange>> {
    let lookup = |which| {
        let mut list = TopicPartitionList::new();
        for tp in tps {
            list.add_partition_offset(topics.name(*tp), tp.partition, which)?;
        }
        // librdkafka updates the list in place, so the order stays.
        let list = consumer.offsets_for_times(list, REQUEST_TIMEOUT)?;
        let elements = list.elements();
        let offsets = elements.iter().zip(ffi::leader_epochs(&list)).map(|(element, leader_epoch)| {
            match element.error().map(|()| element.offset())? {
                Offset::Offset(offset) => Ok((offset, leader_epoch)),
                _ => Err(KafkaError::OffsetFetch(RDKafkaErrorCode::OffsetNotAvailable)),
            }
        });
        offsets.collect::<KafkaResult<Vec<_>>>()
    };
    let ends = lookup(Offset::Beginning)?.into_iter().zip(lookup(Offset::End)?);
    Ok(ends.map(|((low, _), (high, leader_epoch))| LogRange { low, high, leader_epoch }).collect())
}
