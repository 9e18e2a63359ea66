//! Finds the options that have no effect where a handler runs.
//!
//! The attribute cannot refuse them, because it does not know how the handler is called.

use crate::api::handler::{OnLate, OnOutOfRange, Options, StartAt};
use crate::api::{HandlerSpec, Store};
use crate::status::Caveat;
use handstamp_core::key::KeySource;
use handstamp_flow::{FailurePolicy, OnFailure, Order};

/// How messages reach a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallPath {
    Broker,
    /// A worker has the handler, but no broker for it.
    Jobs,
    /// Requests and `apply`.
    Direct,
    Webhook,
}

pub fn caveats<DB: Store>(spec: &HandlerSpec, path: CallPath) -> Vec<Caveat> {
    let options = &spec.options;
    match path {
        _ if options.is_request => Vec::new(),
        CallPath::Broker => only_for_jobs(spec, "a broker's messages").chain(in_worker::<DB>(spec)).collect(),
        CallPath::Jobs => on_jobs(spec).chain(in_worker::<DB>(spec)).collect(),
        CallPath::Direct | CallPath::Webhook => on_direct_calls(options)
            .chain(only_for_jobs(spec, "webhooks and `apply` calls"))
            .chain(only_for_kept_messages(options).filter(|_| path == CallPath::Direct))
            .collect(),
    }
}

/// Whether the handler sets an option, its name, and why it has no effect.
type Rule = (bool, &'static str, &'static str);

fn ignored(
    place: &'static str,
    remedy: &'static str,
    rules: impl IntoIterator<Item = Rule>,
) -> impl Iterator<Item = Caveat> {
    let set = rules.into_iter().filter(|(is_set, ..)| *is_set);
    set.map(move |(_, option, reason)| {
        Caveat::new(option, &format!("has no effect on {place}: {reason}"), remedy)
    })
}

fn only_for_jobs(spec: &HandlerSpec, place: &'static str) -> impl Iterator<Item = Caveat> {
    let rules = [(spec.on_dead.is_some(), "on_dead", "only a job gets a failure job")];
    ignored(place, "Remove it, unless this handler runs jobs too", rules)
}

fn only_for_kept_messages(options: &Options) -> impl Iterator<Item = Caveat> {
    let retry_for = options.failures.retry_for;
    let is_set = retry_for.is_some() && retry_for != FailurePolicy::DEFAULT.retry_for;
    let rules = [(is_set, "retry_for", "the caller gets each failure, and decides about retries")];
    ignored("`apply` calls", "Remove it, unless a worker runs this handler too", rules)
}

fn without_broker(options: &Options) -> [Rule; 3] {
    [
        (options.start_at != StartAt::Earliest, "start_at", "they come from no broker"),
        (options.on_out_of_range != OnOutOfRange::Stop, "on_out_of_range", "they have no offsets"),
        (options.failures.on_failure == OnFailure::Stop, "on_failure = stop", "a failure stops no worker"),
    ]
}

fn on_jobs(spec: &HandlerSpec) -> impl Iterator<Item = Caveat> {
    const NEVER_LATE: &str = "a job is never late";
    let options = &spec.options;
    let own = [
        (
            options.has_explicit_order && options.order == Order::Partition,
            "order",
            "they have no partitions, and only `Job::key` orders them",
        ),
        (
            options.failures.on_failure == OnFailure::Block,
            "on_failure = block",
            "a job is parked after its last attempt",
        ),
        (options.on_tombstone.is_some(), "on_tombstone", "every job has a payload"),
    ];
    let lateness = [
        (options.on_late == OnLate::Skip, "on_late", NEVER_LATE),
        (spec.event_time.is_some() || options.has_time_in_key, "event_time", NEVER_LATE),
    ];
    // A worker also runs a webhook's failed events, which can be late. The attribute says so by its key.
    let only_jobs = matches!(spec.key_name, None | Some("job_id"))
        && !matches!(spec.key, KeySource::HttpHeader(_) | KeySource::Uuid(KeySource::HttpHeader(_)));
    let remedy = "Use `on_late = apply` instead, unless this handler serves webhooks too";
    ignored("jobs", "Remove it", without_broker(options).into_iter().chain(own))
        .chain(ignored("jobs", remedy, lateness).filter(move |_| only_jobs))
}

fn on_direct_calls(options: &Options) -> impl Iterator<Item = Caveat> {
    const SENDER_RETRIES: &str = "the sender gets each failure, and decides about retries";
    const AT_ONCE: &str = "each runs at once, in its own transaction";
    let (failures, default) = (options.failures, FailurePolicy::DEFAULT);
    let own = [
        (options.has_explicit_order && options.order != Order::None, "order", "they run in any order"),
        (failures.attempts != default.attempts, "attempts", SENDER_RETRIES),
        (!failures.breaker, "breaker", SENDER_RETRIES),
        (failures.parks_stuck, "on_stuck", SENDER_RETRIES),
        (
            failures.park_limit.is_some() && failures.park_limit != default.park_limit,
            "park_limit",
            "nothing pauses them",
        ),
        (options.batch.is_some_and(|batch| batch > 1), "batch", AT_ONCE),
        (options.workers.is_some(), "mode = stored", AT_ONCE),
        (options.job_workers.is_some(), "workers", AT_ONCE),
        (options.per_tenant.running.is_some(), "per_tenant(running)", AT_ONCE),
        (options.schedule.is_some(), "schedule", "only a worker fires it"),
    ];
    let remedy = "Remove it, unless a worker runs this handler too";
    ignored("webhooks and `apply` calls", remedy, without_broker(options).into_iter().chain(own))
}

fn in_worker<DB: Store>(spec: &HandlerSpec) -> impl Iterator<Item = Caveat> {
    let options = &spec.options;
    let rules = [
        (
            spec.is_unbatched() && options.batch.is_some_and(|batch| batch > 1),
            "batch",
            "`around`, `forward` and `tenant` take one message at a time",
        ),
        (
            options.job_workers.is_some_and(|workers| usize::from(workers) > DB::WRITERS),
            "workers",
            "the database has one writer",
        ),
    ];
    ignored("this handler", "Remove it", rules)
}
