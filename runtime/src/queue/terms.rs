//! Compares a handler's options with what a queue offers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handstamp_core::duration;
use handstamp_core::source::{Demand, Terms};
use handstamp_flow::{OnFailure, Order};
use handstamp_inbox::api::HandlerSpec;
use handstamp_inbox::api::handler::{OnOutOfRange, Options, StartAt};
use handstamp_inbox::consumers::pruning::SweepRecord;

/// A lower delivery limit leaves too few deliveries for a restart during a rescue.
const MIN_DELIVERIES: u32 = 5;

/// How far a broker's clock may be ahead of the database's.
const CLOCK_MARGIN: Duration = Duration::from_hours(1);

/// Returns the latest time up to which a sweep has pruned keys, or may prune them during a reread.
pub(super) fn pruned_before(sweeps: Option<&SweepRecord>, retention: Option<Duration>) -> Option<SystemTime> {
    let seconds = |seconds: i64| Duration::from_secs(seconds.unsigned_abs());
    let pruned =
        sweeps.and_then(|sweeps| sweeps.forgotten_before).map(|time| UNIX_EPOCH + seconds(time.unix()));
    let window = sweeps.and_then(|sweeps| sweeps.window).map(seconds).into_iter().chain(retention).min();
    let expired = window.and_then(|window| SystemTime::now().checked_sub(window));
    pruned.max(expired).map(|time| time + CLOCK_MARGIN)
}

pub(super) fn demand(spec: &HandlerSpec, options: &Options, max_running: usize) -> Demand {
    let mut demand = Demand::new(spec.consumer);
    demand.ordered = spec.options.order != Order::None;
    demand.starts_at_latest = options.start_at == StartAt::Latest;
    demand.prunes = options.retention.is_some();
    demand.max_messages = options.broker_batch_size().saturating_mul(2).clamp(256, 10_000).max(max_running);
    demand
}

/// Returns the warning that applies to any broker with these terms.
pub(super) fn warning(terms: &Terms) -> Option<String> {
    terms.delivery_limit.filter(|limit| *limit < MIN_DELIVERIES).map(|limit| {
        format!("the broker removes a message after {limit} deliveries, which restarts can use up; allow at least 5")
    })
}

/// Returns the reason if no queue can honour one of the handler's options.
pub(crate) fn check_handler(spec: &HandlerSpec) -> Result<(), String> {
    let options = &spec.options;
    if spec.key.has_position() {
        return Err(
            "a queue has no offsets, so `key = position` cannot work; use the producer's id or `message_id`"
                .into(),
        );
    }
    if spec.needs_position {
        return Err("a queue has no offsets, so a `Position` argument cannot work; remove it".into());
    }
    if options.on_out_of_range != OnOutOfRange::Stop {
        return Err("a queue has no offsets, so `on_out_of_range` cannot work; remove it".into());
    }
    Ok(())
}

/// Returns the reason if this queue cannot honour one of the handler's options.
pub(super) fn check(spec: &HandlerSpec, terms: &Terms) -> Result<(), String> {
    let options = &spec.options;
    if let Some(remedy) = terms.unordered.as_ref().filter(|_| options.order == Order::Key) {
        return Err(format!(
            "the broker delivers in any order, so `order = key` cannot work; {remedy}, or remove `order`"
        ));
    }
    if let Some(limit) = terms.delivery_limit.filter(|_| options.failures.on_failure != OnFailure::Park) {
        return Err(format!(
            "the broker removes a message after {limit} deliveries, so `on_failure = block` or `stop` cannot keep it; \
             use `on_failure = park`, or remove the delivery limit"
        ));
    }
    // The scheduler returns a message at 80% of its hold. A later timeout would never count as an attempt.
    if let Some(hold) = terms.max_hold.filter(|hold| {
        options.workers.is_none() && options.timeout > (*hold / 4 * 3).max(Options::new().timeout)
    }) {
        return Err(format!(
            "the broker takes a message back after {hold:?}, and `timeout` exceeds three quarters of that; \
             lower it, or use `mode = stored`"
        ));
    }
    match (options.retention, terms.window) {
        (Some(retention), Some(window)) if retention < window => Err(format!(
            "the broker keeps messages for {window}, which is longer than the handler retains event keys; set \
             `retention = \"{window}\"` or more",
            window = duration::whole_days(window)
        )),
        _ => Ok(()),
    }
}
