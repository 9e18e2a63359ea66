use std::collections::{BTreeMap, BTreeSet};

use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, RebalanceProtocol};
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};
use uuid::Uuid;

use super::channel::Start;
use super::{Topics, ffi};
use handstamp_flow::{Epoch, TopicPartition};

/// The partitions that the group assigned (`owned`), and the subset that librdkafka fetches (`fetching`). A partition is
/// not fetched while it is halted or its start offset is unknown.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    owned: BTreeSet<TopicPartition>,
    fetching: BTreeMap<TopicPartition, FetchState>,
    /// Partitions whose queue this client has ever detached. See [`Self::restore_routes`].
    detached: BTreeSet<TopicPartition>,
}

#[derive(Debug)]
struct FetchState {
    epoch: Epoch,
    topic_id: Uuid,
    /// The offset at which to resume if the whole assignment must be set again.
    next: i64,
    leader_epoch: i32,
    /// Whether the driver wants records from this partition.
    is_wanted: bool,
    delivery: Delivery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delivery {
    /// Records are fetched and delivered.
    Active,
    /// Records are fetched, but wait in a detached librdkafka queue.
    Detached,
    /// Records are not fetched.
    Paused,
}

/// The maximum number of detached queues. librdkafka's memory limit applies to each one separately.
const MAX_DETACHED: usize = 8;

impl Assignment {
    /// Advances a partition's position past a delivered record. Returns its epoch and topic id, or `None` if the
    /// partition is not fetched.
    pub(super) fn delivered(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tp: TopicPartition,
        offset: i64,
        leader_epoch: i32,
    ) -> Option<(Epoch, Uuid)> {
        let state = self.fetching.get_mut(&tp)?;
        state.next = offset + 1;
        state.leader_epoch = state.leader_epoch.max(leader_epoch);
        let found = (state.epoch, state.topic_id);
        if !state.is_wanted && state.delivery == Delivery::Active {
            // Restore the pause that a new assignment cleared. Pausing before the first record could lose the start
            // offset.
            self.pause(consumer, topics, tp);
        }
        Some(found)
    }

    pub(super) fn epoch(&self, tp: TopicPartition) -> Option<Epoch> {
        self.fetching.get(&tp).map(|state| state.epoch)
    }

    pub(super) fn owns(&self, tp: TopicPartition) -> bool {
        self.owned.contains(&tp)
    }

    pub(super) fn owned(&self) -> &BTreeSet<TopicPartition> {
        &self.owned
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fetching.is_empty()
    }

    /// Records newly assigned partitions. With the eager protocol, they replace all previous ones.
    pub(super) fn assign(&mut self, consumer: &BaseConsumer<impl ConsumerContext>, tps: &[TopicPartition]) {
        if !is_cooperative(consumer) {
            self.owned.clear();
            self.fetching.clear();
        }
        self.owned.extend(tps);
    }

    /// Forgets all partitions and returns those that the group had assigned.
    pub(super) fn clear(&mut self) -> Vec<TopicPartition> {
        self.fetching.clear();
        std::mem::take(&mut self.owned).into_iter().collect()
    }

    /// Starts fetching partitions at the given offsets, restarting any that are already fetched. Skips partitions that
    /// have since been revoked, which librdkafka would otherwise still fetch.
    pub(super) fn add(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        starts: &[Start],
    ) -> KafkaResult<()> {
        let starts = || starts.iter().filter(|start| self.owned.contains(&start.tp)).copied();
        let starts: Vec<Start> = starts().collect();
        if starts.is_empty() {
            return Ok(());
        }
        let cooperative = is_cooperative(consumer);
        if cooperative {
            let restarted: Vec<TopicPartition> = starts.iter().map(|start| start.tp).collect();
            self.unassign(consumer, topics, &restarted)?;
            let mut added = list(topics, starts.iter().map(|start| (start.tp, Some(start.next))))?;
            ffi::set_leader_epochs(&mut added, starts.iter().map(|start| start.leader_epoch));
            resume(consumer, &added);
            consumer.incremental_assign(&added)?;
        }
        for &Start { tp, epoch, next, leader_epoch, topic_id } in &starts {
            let (is_wanted, delivery) = (true, Delivery::Active);
            self.fetching.insert(tp, FetchState { epoch, topic_id, next, leader_epoch, is_wanted, delivery });
        }
        if cooperative {
            return Ok(());
        }
        let assigned = self.assign_all(consumer, topics);
        if assigned.is_err() {
            self.fetching.retain(|tp, _| starts.iter().all(|start| start.tp != *tp));
        }
        assigned
    }

    /// Stops fetching a partition that is still assigned to this member.
    pub(super) fn stop_fetching(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tp: TopicPartition,
    ) -> KafkaResult<()> {
        if !self.fetching.contains_key(&tp) {
            return Ok(());
        }
        if is_cooperative(consumer) {
            self.unassign(consumer, topics, &[tp])
        } else {
            self.fetching.remove(&tp);
            self.assign_all(consumer, topics)
        }
    }

    /// Handles a revocation. The eager protocol revokes all partitions.
    pub(super) fn revoke(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tps: &[TopicPartition],
    ) -> KafkaResult<()> {
        if is_cooperative(consumer) {
            for tp in tps {
                self.owned.remove(tp);
            }
            self.unassign(consumer, topics, tps)
        } else {
            self.clear();
            consumer.unassign()
        }
    }

    /// Unassigns those of `tps` that are assigned. librdkafka rejects the whole call if any partition is not.
    fn unassign(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tps: &[TopicPartition],
    ) -> KafkaResult<()> {
        let assigned = consumer.assignment()?;
        let elements = assigned.elements();
        let known = elements.iter().filter_map(|element| topics.find(element.topic(), element.partition()));
        let returned: Vec<_> = known.filter(|tp| tps.contains(tp)).map(|tp| (tp, None)).collect();
        self.fetching.retain(|tp, _| !tps.contains(tp));
        consumer.incremental_unassign(&list(topics, returned)?)
    }

    pub(super) fn pause(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tp: TopicPartition,
    ) {
        let detached = self.fetching.values().filter(|state| state.delivery == Delivery::Detached).count();
        let Some(state) = self.fetching.get_mut(&tp) else { return };
        state.is_wanted = false;
        if state.delivery != Delivery::Active {
            return;
        }
        // Prefer detaching the queue: pausing drops fetched records, and resuming does not wake librdkafka,
        // which can then take a second to fetch again.
        if detached < MAX_DETACHED {
            state.delivery = Delivery::Detached;
            self.detached.insert(tp);
            ffi::deliver(consumer, topics.name(tp), tp.partition, false);
        } else {
            state.delivery = Delivery::Paused;
            pause(consumer, topics, tp);
        }
    }

    pub(super) fn resume(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
        tp: TopicPartition,
    ) {
        let Some(state) = self.fetching.get_mut(&tp) else { return };
        state.is_wanted = true;
        match std::mem::replace(&mut state.delivery, Delivery::Active) {
            Delivery::Active => {}
            Delivery::Detached => ffi::deliver(consumer, topics.name(tp), tp.partition, true),
            Delivery::Paused => {
                if let Ok(list) = list(topics, [(tp, None)]) {
                    resume(consumer, &list);
                }
            }
        }
    }

    /// Reconnects the queues of partitions that were once detached and should now deliver.
    ///
    /// librdkafka disconnects a partition's queue whenever it stops fetching, and never reconnects one that the
    /// application has routed (`RD_KAFKA_Q_F_FWD_APP`). The stop is asynchronous and can undo a route set right after
    /// an assignment, so the poll loop repeats this call.
    pub(super) fn restore_routes(&self, consumer: &BaseConsumer<impl ConsumerContext>, topics: &Topics) {
        for tp in &self.detached {
            if self.fetching.get(tp).is_some_and(|state| state.delivery != Delivery::Detached) {
                ffi::deliver(consumer, topics.name(*tp), tp.partition, true);
            }
        }
    }

    /// Sets the whole assignment, as the eager protocol requires. Each partition resumes at its current position.
    fn assign_all(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
        topics: &Topics,
    ) -> KafkaResult<()> {
        let mut all = list(topics, self.fetching.iter().map(|(tp, state)| (*tp, Some(state.next))))?;
        ffi::set_leader_epochs(&mut all, self.fetching.values().map(|state| state.leader_epoch));
        // A pause outlives its assignment in librdkafka, and one set before the first fetch loses
        // the start offset.
        resume(consumer, &all);
        for state in self.fetching.values_mut() {
            state.delivery = Delivery::Active;
        }
        consumer.assign(&all)
    }
}

pub(super) fn is_cooperative(consumer: &BaseConsumer<impl ConsumerContext>) -> bool {
    matches!(consumer.rebalance_protocol(), RebalanceProtocol::Cooperative)
}

pub(super) fn list(
    topics: &Topics,
    partitions: impl IntoIterator<Item = (TopicPartition, Option<i64>)>,
) -> KafkaResult<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    for (tp, next) in partitions {
        let offset = next.map_or(Offset::Invalid, Offset::Offset);
        list.add_partition_offset(topics.name(tp), tp.partition, offset)?;
    }
    Ok(list)
}

fn pause(consumer: &BaseConsumer<impl ConsumerContext>, topics: &Topics, tp: TopicPartition) {
    if let Ok(list) = list(topics, [(tp, None)])
        && let Err(error) = consumer.pause(&list)
    {
        tracing::debug!(topic = &**topics.name(tp), partition = tp.partition, %error, "failed to pause a partition");
    }
}

fn resume(consumer: &BaseConsumer<impl ConsumerContext>, partitions: &TopicPartitionList) {
    if partitions.count() > 0
        && let Err(error) = consumer.resume(partitions)
    {
        tracing::debug!(%error, "failed to resume a partition");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;
    use crate::Kafka;
    use crate::rebalance::{Consumer, Context};

    const TP: TopicPartition = TopicPartition { topic: 0, partition: 0 };

    fn topics() -> Topics {
        Topics::new(["deposits".into()])
    }

    /// Creates a client without brokers, which suffices because assignment is a local operation.
    fn client() -> Consumer {
        let (inputs, _nobody) = mpsc::channel(1);
        let context = Context::new(inputs, topics(), Duration::ZERO);
        Kafka::new("").consumer("group").create_with_context(context).expect("a client can be made")
    }

    fn add(consumer: &Consumer, assignment: &mut Assignment) -> usize {
        let start = Start { tp: TP, epoch: Epoch(1), next: 7, leader_epoch: 0, topic_id: Uuid::nil() };
        assignment.add(consumer, &topics(), &[start]).expect("the assignment succeeds");
        consumer.assignment().expect("a client knows its assignment").count()
    }

    #[test]
    fn owned_partitions_are_fetched() {
        let (consumer, mut assignment) = (client(), Assignment::default());
        assignment.assign(&consumer, &[TP]);
        assert_eq!(add(&consumer, &mut assignment), 1);
    }

    #[test]
    fn pausing_detaches_a_few_queues_and_pauses_the_rest() {
        let (consumer, mut assignment) = (client(), Assignment::default());
        let tps: Vec<_> = (0..10).map(|partition| TopicPartition { topic: 0, partition }).collect();
        assignment.assign(&consumer, &tps);
        let start = |&tp| Start { tp, epoch: Epoch(1), next: 7, leader_epoch: 0, topic_id: Uuid::nil() };
        let starts: Vec<_> = tps.iter().map(start).collect();
        assignment.add(&consumer, &topics(), &starts).expect("the assignment succeeds");
        let count = |assignment: &Assignment, delivery| {
            assignment.fetching.values().filter(|state| state.delivery == delivery).count()
        };
        for &tp in &tps {
            assignment.pause(&consumer, &topics(), tp);
            assignment.pause(&consumer, &topics(), tp);
        }
        assert_eq!(
            (count(&assignment, Delivery::Detached), count(&assignment, Delivery::Paused)),
            (MAX_DETACHED, 2)
        );
        for &tp in &tps {
            assignment.resume(&consumer, &topics(), tp);
        }
        assert_eq!(count(&assignment, Delivery::Active), 10);
    }

    #[test]
    fn a_pause_is_restored_after_a_new_assignment() {
        let (consumer, mut assignment) = (client(), Assignment::default());
        assignment.assign(&consumer, &[TP]);
        add(&consumer, &mut assignment);
        assignment.pause(&consumer, &topics(), TP);
        assignment.assign_all(&consumer, &topics()).expect("the assignment succeeds");
        assert_eq!(assignment.fetching[&TP].delivery, Delivery::Active);
        assignment.delivered(&consumer, &topics(), TP, 7, 0);
        assert_eq!(assignment.fetching[&TP].delivery, Delivery::Detached);
    }

    /// librdkafka before 2.16 aborts here: <https://github.com/confluentinc/librdkafka/issues/5573>.
    #[test]
    fn assignments_can_change_in_quick_succession() {
        let (consumer, mut assignment) = (client(), Assignment::default());
        assignment.assign(&consumer, &[TP]);
        add(&consumer, &mut assignment);
        for _ in 0..1_000 {
            assignment.assign_all(&consumer, &topics()).expect("the assignment succeeds");
        }
    }

    /// An `Assign` command can still be in flight when the client is replaced or the partition is revoked.
    #[test]
    fn a_revoked_partition_is_not_started() {
        let (consumer, mut assignment) = (client(), Assignment::default());
        assert_eq!(add(&consumer, &mut assignment), 0);
        assignment.assign(&consumer, &[TP]);
        assignment.revoke(&consumer, &topics(), &[TP]).expect("the revocation succeeds");
        assert_eq!(add(&consumer, &mut assignment), 0);
    }
}
