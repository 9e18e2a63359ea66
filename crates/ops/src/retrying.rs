//! Reports a message that is retried for so long that it holds up its source.

use std::sync::Arc;

use metrics::{Gauge, Label};

use crate::health::{Health, Problem};
use crate::names;

/// Publishes whether a consumer makes progress on one source to the metrics and the health report.
pub struct RetryReporter {
    consumer: &'static str,
    source: Arc<str>,
    health: Health,
    gauge: Gauge,
}

impl RetryReporter {
    pub fn new(consumer: &'static str, source: &Arc<str>, health: &Health) -> Self {
        let labels = [Label::new("consumer", consumer), Label::new("topic", Arc::clone(source))];
        Self {
            consumer,
            source: Arc::clone(source),
            health: health.clone(),
            gauge: names::NO_PROGRESS.gauge(&labels),
        }
    }

    /// `overdue` names such a message and its most recent error, if there is one.
    pub fn set(&self, overdue: Option<(String, String)>) {
        let Self { consumer, source, .. } = self;
        self.gauge.set(u8::from(overdue.is_some()));
        let problem = overdue.map(|(message, error)| Problem::NoProgress {
            consumer,
            source: Arc::clone(source),
            message,
            error,
        });
        self.health.update(|health| health.retrying(consumer, source, problem));
    }
}

impl Drop for RetryReporter {
    fn drop(&mut self) {
        self.set(None);
    }
}
