//! The line that the worker logs for each handler at startup.

use std::fmt::Debug;

use crate::api::HandlerSpec;
use crate::api::handler::Options;
use crate::consumers::Registration;
use crate::timers::admin::describe_schedule;
use handstamp_core::duration::exact;
use handstamp_flow::RateLimit;

/// Returns a handler's sources, its key, and those of its declared options that differ from the defaults.
pub fn line(consumer: &Registration<'_>, spec: &HandlerSpec, schema: &str) -> String {
    describe(consumer, spec.key_name, &spec.options, schema)
}

fn describe(consumer: &Registration<'_>, key_name: Option<&str>, options: &Options, schema: &str) -> String {
    let Registration { name, handler, topics, key_definition, group, .. } = consumer;
    let sources = match group {
        Some(group) => format!("[{}] in group {group}", topics.join(", ")),
        None if options.is_request => "requests".to_owned(),
        None if topics.is_empty() => "jobs".to_owned(),
        None => topics.join(", "),
    };
    let defaults = settings(&if options.is_request { Options::new().request() } else { Options::new() });
    let mut shown = vec![format!("key = {}", key_name.unwrap_or(key_definition))];
    shown.extend(settings(options).into_iter().filter(|setting| !defaults.contains(setting)));
    shown.extend((schema != "handstamp").then(|| format!("in schema {schema}")));
    format!("consumer {name}: {sources} → {handler}; {}", shown.join(", "))
}

fn settings(options: &Options) -> Vec<String> {
    let list = |items: &[&str]| format!("{items:?}");
    let failures = options.failures;
    let retry_for = failures.retry_for.map_or_else(|| "off".to_owned(), |window| exact(window.into()));
    let park_limit = failures.park_limit.map_or_else(|| "off".to_owned(), |limit| limit.to_string());
    let rate = |limit: RateLimit| format!("{} per {}", limit.calls, exact(limit.period.into()));
    let settings = [
        ("schedule", options.schedule.map(describe_schedule)),
        ("mode", options.workers.map(|_| "stored".to_owned())),
        ("mode", options.upsert.then(|| "upsert".to_owned())),
        ("effect", options.lease.map(|lease| format!("lease({})", exact(lease)))),
        ("on_unknown", options.lease.map(|_| keyword(&options.on_unknown))),
        ("rate_limit", options.rate_limit.map(rate)),
        ("tenant", options.tenant.map(|source| source.to_string())),
        ("per_tenant.running", options.per_tenant.running.map(|jobs| jobs.to_string())),
        ("per_tenant.rate_limit", options.per_tenant.rate_limit.map(rate)),
        ("workers", options.workers.or(options.job_workers).map(|workers| workers.to_string())),
        ("order", Some(keyword(&options.order))),
        ("batch", options.batch.map(|batch| batch.to_string())),
        ("isolation", options.isolation.as_ref().map(keyword)),
        ("timeout", Some(exact(options.timeout))),
        ("attempts", Some(failures.attempts.to_string())),
        ("park_limit", Some(park_limit)),
        ("retry_for", Some(retry_for)),
        ("breaker", (!failures.breaker).then(|| "off".to_owned())),
        ("retention", options.retention.map(exact)),
        ("start_at", Some(keyword(&options.start_at))),
        ("on_failure", Some(keyword(&failures.on_failure))),
        ("on_stuck", failures.parks_stuck.then(|| "park".to_owned())),
        ("on_collision", Some(keyword(&options.on_collision))),
        ("on_late", Some(keyword(&options.on_late))),
        ("on_tombstone", options.on_tombstone.as_ref().map(keyword)),
        ("on_out_of_range", Some(keyword(&options.on_out_of_range))),
        ("volatile", Some(list(options.volatile))),
        ("forward", Some(list(options.forward))),
    ];
    settings.into_iter().filter_map(|(name, value)| Some(format!("{name} = {}", value?))).collect()
}

/// Spells a variant as the attribute does.
fn keyword(variant: &impl Debug) -> String {
    let mut word = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_uppercase() && !word.is_empty() {
            word.push('_');
        }
        word.push(letter.to_ascii_lowercase());
    }
    word
}

#[cfg(test)]
mod tests {
    use super::*;
    use handstamp_flow::Order;

    #[test]
    fn the_line_has_only_what_differs_from_the_defaults() {
        let consumer = Registration {
            name: "a",
            key_definition: "k",
            handler: "f",
            group: None,
            topics: &[],
            beside: &[],
        };
        assert_eq!(describe(&consumer, None, &Options::new(), "handstamp"), "consumer a: jobs → f; key = k");
        assert_eq!(
            describe(&consumer, None, &Options::new().request(), "handstamp"),
            "consumer a: requests → f; key = k"
        );
        let mails = Options::new().lease_ms(30_000).rate_limit(5, 2_000).job_workers(20).order(Order::None);
        assert_eq!(
            describe(&consumer, Some("job_id"), &mails, "handstamp"),
            "consumer a: jobs → f; key = job_id, effect = lease(30 seconds), on_unknown = park, \
             rate_limit = 5 per 2 seconds, workers = 20, order = none"
        );
    }
}
