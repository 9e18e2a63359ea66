//! Adapts the broker's prefetch limit to the handler's speed, the messages' size, and how many of them wait.

use super::{QueueAction, QueueConfig, QueueScheduler};
use crate::{OnFailure, Order};

/// Low, because the messages' size and the handler's speed are unknown at the start.
const MIN_PREFETCH: usize = 16;
/// One message runs while the next arrives, however large they are.
const MIN_LARGE: usize = 2;

/// Returns the prefetch of a handler whose speed is unknown.
#[must_use]
pub fn first_prefetch(config: &QueueConfig) -> usize {
    // Nothing moves a blocked key's messages out of the way, and such a queue has no delivery limit.
    if config.order == Order::Key && config.retry.on_failure != OnFailure::Park {
        return config.max_messages;
    }
    (2 * config.max_running).max(MIN_PREFETCH).min(config.max_messages)
}

impl QueueScheduler {
    /// A change may interrupt the flow of messages, so only a large one is made.
    pub(super) fn adjust_prefetch(&mut self) {
        let (Some(current), in_flight @ 1..) = (self.limits.prefetch, self.in_flight_messages()) else {
            return;
        };
        let (bytes, budget) = (self.in_flight_bytes(), self.config.max_bytes / 2);
        let fitting = (budget / (bytes / in_flight).max(1)).max(MIN_LARGE);
        let runnable = (2 * self.window).max(first_prefetch(&self.config));
        // A brief failure is no reason to take more of its unit.
        let waiting: usize =
            self.waiting_units().map(|unit| if self.is_blocked(&unit) { unit.messages } else { 1 }).sum();
        // Waiting messages count twice, so that a growing number causes few changes.
        let needed = (runnable + 2 * waiting).min(self.config.max_messages);
        let wanted = needed.min(fitting);
        let is_crowded =
            waiting > 0 && current < waiting + runnable / 2 && wanted >= needed.min(current + current / 4);
        let grows = (is_crowded || wanted >= (2 * current).min(self.config.max_messages)) && wanted > current;
        let is_too_large = bytes >= budget && fitting <= current / 2;
        // Ordered messages are not shared among workers, and a smaller prefetch would take only part of those returned.
        let hoards = self.config.order == Order::None && needed <= current / 4;
        if grows || is_too_large || hoards {
            let next = if is_too_large && self.config.order != Order::None { fitting } else { wanted };
            self.limits.prefetch = Some(next);
            self.actions.push(QueueAction::Prefetch(next));
        }
    }
}
