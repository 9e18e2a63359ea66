use std::sync::Arc;

use handstamp_flow::TopicPartition;

/// The topics that a client reads. The scheduler identifies each by its index.
#[derive(Clone, Debug)]
pub struct Topics(Arc<[Arc<str>]>);

impl Topics {
    pub fn new(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self(names.into_iter().collect())
    }

    pub fn name(&self, tp: TopicPartition) -> &Arc<str> {
        &self.0[usize::from(tp.topic)]
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.iter()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(AsRef::as_ref)
    }

    pub fn find(&self, topic: &str, partition: i32) -> Option<TopicPartition> {
        let index = self.0.iter().position(|name| **name == *topic)?;
        Some(TopicPartition { topic: u16::try_from(index).ok()?, partition })
    }
}
