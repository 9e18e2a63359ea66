use crate::benchmarks::consumers::Consumer;

/// A consumer, and how much of the chain it runs.
#[derive(Clone, Copy)]
pub struct Variant {
    pub name: &'static str,
    pub consumer: Consumer,
    pub last_stage: Stage,
    /// The variant that it is compared with.
    pub baseline: Option<&'static str>,
}

/// A stage of the chain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Write,
    Publish,
    Relay,
}

pub const VARIANTS: [Variant; 7] = [
    Variant::new("handwritten_batch", Consumer::HandwrittenBatch, Stage::Relay, None),
    Variant::new("batched", Consumer::Batched, Stage::Relay, Some("handwritten_batch")),
    Variant::new("effects", Consumer::WriteOnly, Stage::Relay, Some("handwritten_batch")),
    Variant::new("handwritten_bulk", Consumer::HandwrittenBulk, Stage::Relay, None),
    Variant::new("vec", Consumer::Bulk, Stage::Relay, Some("handwritten_bulk")),
    Variant::new("no_event", Consumer::WriteOnly, Stage::Write, None),
    Variant::new("no_relay", Consumer::WriteOnly, Stage::Publish, Some("no_event")),
];

impl Variant {
    const fn new(
        name: &'static str,
        consumer: Consumer,
        last_stage: Stage,
        baseline: Option<&'static str>,
    ) -> Self {
        Self { name, consumer, last_stage, baseline }
    }

    /// Whether each message takes several round trips.
    pub fn is_slow(self) -> bool {
        matches!(self.consumer, Consumer::Batched | Consumer::HandwrittenBatch)
    }
}
