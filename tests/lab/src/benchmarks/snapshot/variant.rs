//! The workloads, each with handstamp and with a hand-written baseline.

use clap::ValueEnum;

use crate::benchmarks::consumers::Consumer;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    Kafka,
    Jobs,
    Outbox,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Variant {
    pub workload: Workload,
    pub is_handwritten: bool,
}

impl Variant {
    /// Every workload is also compared with this one.
    pub const REFERENCE: Self = Self { workload: Workload::Kafka, is_handwritten: true };

    /// Returns the reference and the variants of these workloads, or of all if `only` is empty.
    pub fn selected(only: &[Workload]) -> Vec<Self> {
        Workload::value_variants()
            .iter()
            .flat_map(|&workload| [true, false].map(|is_handwritten| Self { workload, is_handwritten }))
            .filter(|variant| {
                only.is_empty() || only.contains(&variant.workload) || *variant == Self::REFERENCE
            })
            .collect()
    }

    pub fn name(self) -> String {
        let prefix = if self.is_handwritten { "handwritten_" } else { "" };
        format!("{prefix}{:?}", self.workload).to_lowercase()
    }

    pub fn consumer(self) -> Consumer {
        match (self.workload, self.is_handwritten) {
            (Workload::Kafka, false) => Consumer::Batched,
            (Workload::Kafka, true) => Consumer::HandwrittenBatch,
            (Workload::Jobs, false) => Consumer::Jobs,
            (Workload::Jobs, true) => Consumer::HandwrittenJobs,
            (Workload::Outbox, false) => Consumer::Relay,
            (Workload::Outbox, true) => Consumer::HandwrittenRelay,
        }
    }
}
