//! The handlers of one consumer group.

use std::sync::Arc;

use handstamp_flow::{LaneId, Order};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::db::ConsumerId;

/// A type-erased handler and its consumer id.
pub(super) type Handler<DB> = (Arc<Consumer<DB>>, ConsumerId);

/// The handlers of each topic, under the indexes that the scheduler uses.
pub(super) struct Handlers<DB: Store> {
    by_topic: Vec<Vec<Handler<DB>>>,
    /// For each topic, whether any of its handlers has `order = key`.
    orders_by_key: Vec<bool>,
}

impl<DB: Store> Handlers<DB> {
    pub(super) fn new(by_topic: Vec<Vec<Handler<DB>>>) -> Self {
        let is_by_key = |(consumer, _): &Handler<DB>| consumer.options().order == Order::Key;
        let orders_by_key = by_topic.iter().map(|handlers| handlers.iter().any(is_by_key)).collect();
        Self { by_topic, orders_by_key }
    }

    pub(super) fn of_topic(&self, topic: u16) -> &[Handler<DB>] {
        &self.by_topic[usize::from(topic)]
    }

    pub(super) fn consumer(&self, lane: LaneId) -> &Arc<Consumer<DB>> {
        &self.of_topic(lane.tp.topic)[usize::from(lane.handler)].0
    }

    pub(super) fn consumer_id(&self, lane: LaneId) -> ConsumerId {
        self.of_topic(lane.tp.topic)[usize::from(lane.handler)].1
    }

    pub(super) fn orders_by_key(&self, topic: u16) -> bool {
        self.orders_by_key[usize::from(topic)]
    }

    /// Returns the consumers' names, indexed by topic, then by handler.
    pub(super) fn names(&self) -> Vec<Vec<&'static str>> {
        let names = self.by_topic.iter().map(|handlers| handlers.iter().map(|(consumer, _)| consumer.name()));
        names.map(Iterator::collect).collect()
    }

    /// Like [`Self::names`], with each consumer's id.
    pub(super) fn names_and_ids(&self) -> Vec<Vec<(&'static str, ConsumerId)>> {
        let identify = |(consumer, id): &Handler<DB>| (consumer.name(), *id);
        self.by_topic.iter().map(|handlers| handlers.iter().map(identify).collect()).collect()
    }
}
