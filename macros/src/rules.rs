//! Checks the options against each other, with one function per rule.
//!
//! `reject` does nothing for an option that the user omitted, so a rule only tests the option that causes a conflict.

use crate::duration::format;
use crate::errors::Errors;
use crate::filter::Filter;
use crate::format::Format;
use crate::key::Key;
use crate::keyword::Keyword::{self, Apply, Block, Off, Park, Partition, Stop};
use crate::options::{EventTime, Mode, Options, ValueErrors};
use crate::tenant;
use crate::version::{NUMBERED, Version};

/// Reports the invalid values and every rule that the options break.
pub fn check(options: &Options, invalid: ValueErrors, errors: &mut Errors) {
    errors.append(invalid.identity);
    check_protobuf(options, errors);
    errors.append(invalid.selectors);
    check_single_version_rule(options, errors);
    check_change_events(options, errors);
    errors.append(invalid.settings);
    check_redelivery_window(options, errors);
    check_parking_disabled(options, errors);
    check_attempts(options, errors);
    check_sequence(options, errors);
    check_request(options, errors);
    check_stored_mode(options, errors);
    check_upsert_mode(options, errors);
    check_expiry(options, errors);
    check_late_events(options, errors);
    check_daily_tables(options, errors);
    check_collisions(options, errors);
    check_external_call(options, errors);
    check_schedule(options, errors);
    check_on_dead(options, errors);
    check_tenant(options, errors);
}

/// Returns the `on_failure` policy if it disables parking.
fn non_parking_policy(options: &Options) -> Option<Keyword> {
    options.on_failure.value.filter(|policy| matches!(policy, Block | Stop))
}

fn keys_expire(options: &Options) -> bool {
    options.retention.is_present() || options.redelivered_by.is_present()
}

/// Rejects options that read JSON from a Protobuf payload, which has no field names.
fn check_protobuf(options: &Options, errors: &mut Errors) {
    let Options { format, key, when, event_time, newer, sequence, .. } = options;
    if !matches!(format.value, Some(Format::Protobuf(_))) {
        return;
    }
    options.volatile.reject(
        "`volatile` cannot ignore fields with `format = protobuf`; use `on_collision = skip`",
        errors,
    );
    for (site, reads_json) in [
        (&key.site, key.value.as_ref().is_some_and(Key::reads_json)),
        (&when.site, when.value.as_ref().is_some_and(Filter::reads_json)),
        (&event_time.site, event_time.value.as_ref().and_then(EventTime::field).is_some_and(Key::reads_json)),
        (&options.tenant.site, matches!(options.tenant.value, Some(tenant::TenantSource::Json(_)))),
        (&newer.site, newer.value.as_ref().is_some_and(Version::reads_json)),
        (&sequence.site, sequence.value.as_ref().is_some_and(Version::reads_json)),
    ] {
        if reads_json {
            let name = site.name;
            site.reject(
                format!("`{name}` cannot read JSON with `format = protobuf`; read a header instead"),
                errors,
            );
        }
    }
}

fn check_single_version_rule(options: &Options, errors: &mut Errors) {
    if options.newer.is_assigned() {
        options.sequence.reject("`sequence` already skips older versions; remove `newer`", errors);
    }
}

/// Rejects `newer` for change events. A log position or a time can rank a snapshot above a later change, and a delete has no
/// row to take a version from.
fn check_change_events(options: &Options, errors: &mut Errors) {
    if options.key.value.as_ref().is_some_and(Key::has_debezium) {
        let message = "`newer` would skip changes with `key = debezium`, which already applies a row's changes in order; \
                       remove `newer`";
        options.newer.reject(message, errors);
    }
}

/// Checks that `retention` outlasts the redelivery window of every source in `redelivered_by`.
fn check_redelivery_window(options: &Options, errors: &mut Errors) {
    if let (Some(retention), Some(source)) = (&options.retention.value, options.slowest_source())
        && retention.milliseconds < source.required_retention()
    {
        let message = format!(
            "keys are pruned after {}, but `{}` can redeliver for {}, and a message may wait another day; set \
             `retention = \"{}\"` or longer",
            format(retention.milliseconds),
            source.name,
            format(source.window),
            format(source.required_retention()),
        );
        errors.report(&retention.literal, message);
    }
}

/// Rejects options about parking if `on_failure` disables it.
fn check_parking_disabled(options: &Options, errors: &mut Errors) {
    let Some(policy) = non_parking_policy(options) else { return };
    let message = |remedy: &str| format!("`on_failure = {policy}` disables parking; {remedy}");
    options.park_limit.reject(message("remove `park_limit`"), errors);
    options.retry_for.reject(message("remove `retry_for`"), errors);
    options.breaker.reject(message("remove `breaker`"), errors);
    for option in [&options.on_collision, &options.on_tombstone, &options.on_late] {
        if option.is(&Park) {
            let name = option.site.name;
            option.reject(message(&format!("remove `{name}` or use `{name} = skip`")), errors);
        }
    }
    if options.on_unknown.is(&Park) {
        options.on_unknown.reject(message("use `on_unknown = retry`"), errors);
    }
    if options.on_stuck.is(&Park) {
        options.on_stuck.reject(message("remove `on_stuck`"), errors);
    }
    if policy == Block {
        options.attempts.reject("`on_failure = block` retries indefinitely; remove `attempts`", errors);
    }
}

/// Requires `retry_for` beside `attempts`, which alone reads like the total number of tries.
fn check_attempts(options: &Options, errors: &mut Errors) {
    let is_request = options.key.value.as_ref().is_some_and(Key::is_request);
    let parks = non_parking_policy(options).is_none() && !is_request;
    if parks && options.attempts.value.is_some() && !options.retry_for.is_present() {
        let message = "`attempts` counts only the tries before a message is parked; add `retry_for = \"24 hours\"` to \
                       keep retrying it afterwards, or `retry_for = off, breaker = off` to make these tries the only ones";
        options.attempts.reject(message, errors);
    }
}

/// Checks that `sequence` gets every numbered message in order, and may park those that arrive early.
fn check_sequence(options: &Options, errors: &mut Errors) {
    if options.when.is_present()
        && options.sequence.value.as_ref().is_some_and(|sequence| !sequence.allows_filter())
    {
        let message = format!(
            "`sequence` would wait indefinitely for a number that `when` skips; {NUMBERED}, or else add `filtered = \
             unnumbered` to `sequence`"
        );
        options.sequence.reject(message, errors);
    }
    if options.order.is(&Keyword::None) {
        let message = "`sequence` requires ordered messages; remove `order = none` or use `order = key`";
        options.sequence.reject(message, errors);
    }
    if let Some(policy) = non_parking_policy(options) {
        let message = format!(
            "`sequence` parks early events, but `on_failure = {policy}` disables parking; remove `on_failure`"
        );
        options.sequence.reject(message, errors);
    }
}

/// Rejects the options that retry, park, order or skip messages. A request is answered at once, and its client retries.
fn check_request(options: &Options, errors: &mut Errors) {
    if !options.key.value.as_ref().is_some_and(Key::is_request) {
        return;
    }
    options
        .effect
        .reject("a request cannot make an external call; submit a `Job` to a handler with `effect`", errors);
    for site in [
        &options.format.site,
        &options.when.site,
        &options.event_time.site,
        &options.newer.site,
        &options.sequence.site,
        &options.workers.site,
        &options.per_tenant.site,
        &options.mode.site,
        &options.order.site,
        &options.attempts.site,
        &options.retry_for.site,
        &options.batch.site,
        &options.on_failure.site,
        &options.breaker.site,
        &options.park_limit.site,
        &options.start_at.site,
        &options.on_tombstone.site,
        &options.on_out_of_range.site,
        &options.on_collision.site,
        &options.on_late.site,
        &options.on_stuck.site,
    ] {
        site.reject(
            format!("`{}` does not apply to requests (`key = idempotency_key`); remove it", site.name),
            errors,
        );
    }
}

/// Validates the options for `mode = stored`, where workers process messages concurrently and independently of their
/// partition.
fn check_stored_mode(options: &Options, errors: &mut Errors) {
    if !matches!(options.mode.value, Some(Mode::Stored)) {
        return;
    }
    if options.order.is(&Partition) {
        let message = "`mode = stored` processes a partition's messages concurrently; remove `order` to order them by \
                       message key, or use `order = none`";
        options.order.reject(message, errors);
    }
    if non_parking_policy(options).is_some() {
        let message = "`mode = stored` commits the offset before the handler runs, so failed messages are always \
                       parked; remove `on_failure`";
        options.on_failure.reject(message, errors);
    }
    let message = "`mode = stored` retries database failures indefinitely and blocks only the same message key; \
                   remove `on_stuck`";
    options.on_stuck.reject(message, errors);
    let message = "`mode = stored` processes messages in arrival order and cannot wait for a version; remove \
                   `sequence` or `mode`";
    options.sequence.reject(message, errors);
}

/// Rejects options that need stored keys under `mode = upsert`, which stores none.
fn check_upsert_mode(options: &Options, errors: &mut Errors) {
    if !matches!(options.mode.value, Some(Mode::Upsert(_))) {
        return;
    }
    for site in [
        &options.retention.site,
        &options.redelivered_by.site,
        &options.on_collision.site,
        &options.volatile.site,
        &options.on_late.site,
        &options.event_time.site,
        &options.inbox.site,
        &options.effect.site,
    ] {
        site.reject(format!("`mode = upsert` stores no keys; remove `{}` or `mode`", site.name), errors);
    }
}

/// Rejects options about expired events if keys are retained indefinitely.
fn check_expiry(options: &Options, errors: &mut Errors) {
    if keys_expire(options) {
        return;
    }
    for site in [&options.on_late.site, &options.event_time.site] {
        let name = site.name;
        let message = format!(
            "`{name}` has no effect while keys are retained indefinitely; add a limit such as `retention = \"14 \
             days\"`, or remove `{name}`"
        );
        site.reject(message, errors);
    }
}

/// Checks that a handler which prunes keys can recognise an event that is older than those, or accepts that it cannot.
fn check_late_events(options: &Options, errors: &mut Errors) {
    let Options { key, event_time, retention, redelivered_by, on_late, inbox, schedule, mode, .. } = options;
    let Some(key) = &key.value else { return };
    if matches!(event_time.value, Some(EventTime::InKey)) && !key.can_supply_time() {
        event_time.reject("this `key` has no time; name a header or a JSON pointer that has one", errors);
    }
    let has_time = event_time.is_present() || inbox.is_present() || key.has_debezium();
    let has_no_events = key.is_request() || key.is_job_id() || schedule.is_present();
    let is_invalid =
        matches!(mode.value, Some(Mode::Upsert(_))) || (on_late.is_present() && on_late.value.is_none());
    if has_time || has_no_events || is_invalid || on_late.is(&Apply) {
        return;
    }
    let message = "an event that is sent again after its key was pruned would apply twice; name its time, as in `event_time \
                   = json(\"/created_at\")`, or `event_time = key` for a version 7 UUID or a CloudEvent, or accept that with \
                   `on_late = apply`. For a job, write `key = job_id`";
    if retention.value.is_some() {
        retention.reject(message, errors);
    } else if !retention.is_present() && redelivered_by.value.is_some() {
        redelivered_by.reject(message, errors);
    }
}

/// Checks that `inbox = by_day` has a UUID key, which supplies the timestamp, and a finite retention.
fn check_daily_tables(options: &Options, errors: &mut Errors) {
    if options.inbox.value.is_none() {
        return;
    }
    if options.key.value.as_ref().is_some_and(|key| !key.is_uuid()) {
        let message = "`inbox = by_day` requires a version 7 UUID key, such as `key = uuid(header(\"event_id\"))`; \
                       change `key` or remove `inbox`";
        options.inbox.reject(message, errors);
    }
    if !keys_expire(options) {
        let message = "`inbox = by_day` requires a retention period; add one such as `retention = \"14 days\"`, or \
                       remove `inbox`";
        options.inbox.reject(message, errors);
    }
}

fn check_collisions(options: &Options, errors: &mut Errors) {
    if options.key.value.as_ref().is_some_and(Key::cannot_collide) {
        for site in [&options.on_collision.site, &options.volatile.site] {
            let name = site.name;
            let message =
                format!("a key that contains `content_hash` or `position` cannot collide; remove `{name}`");
            site.reject(message, errors);
        }
    } else if options.on_collision.is(&Off) {
        options.volatile.reject("`on_collision = off` compares no payloads; remove it or `volatile`", errors);
    }
}

/// Validates the options for external calls. The user must choose how to handle a call with an unknown outcome.
fn check_external_call(options: &Options, errors: &mut Errors) {
    let Options { effect, on_unknown, check, around, .. } = options;
    if !effect.is_present() {
        for site in [&on_unknown.site, &check.site, &options.rate_limit.site] {
            let name = site.name;
            let message = format!(
                "`{name}` applies only to external calls; add `effect = lease(\"60 seconds\")` or remove `{name}`"
            );
            site.reject(message, errors);
        }
        return;
    }
    if !on_unknown.is_present() && !check.is_present() {
        let message = "`effect` requires a policy for calls with an unknown outcome, such as after a crash; add \
                       `on_unknown = retry` if the provider accepts an idempotency key, `check = path` if you can \
                       query the provider, or else `on_unknown = park`";
        effect.reject(message, errors);
    }
    if effect.is_assigned() && check.is_present() {
        on_unknown
            .reject("`check` already resolves calls with an unknown outcome; remove `on_unknown`", errors);
    }
    let message = "`around` runs inside the handler's transaction, and an external call has none; remove `around`, and \
                   record its statements in the handler's `Effects`";
    around.reject(message, errors);
}

/// Checks that each period's job, which has only an `event_id`, reaches the handler and has its own key.
fn check_schedule(options: &Options, errors: &mut Errors) {
    let Options { schedule, key, format, when, event_time, newer, sequence, .. } = options;
    if !schedule.is_present() {
        return;
    }
    if key.value.as_ref().is_some_and(|key| !key.is_event_id()) {
        schedule.reject("`schedule` requires `key = job_id`, which differs for each period", errors);
    }
    for site in [&format.site, &when.site, &event_time.site, &newer.site, &sequence.site] {
        site.reject(
            format!("the job of a `schedule` has no payload or headers for `{}`; remove it", site.name),
            errors,
        );
    }
}

/// Checks that the inbox can tell by a job's id whether another copy of it has applied.
fn check_on_dead(options: &Options, errors: &mut Errors) {
    if options.key.value.as_ref().is_some_and(|key| !key.is_event_id()) {
        options.on_dead.reject("`on_dead` requires `key = job_id`", errors);
    }
}

/// Checks that the tenant reaches the handler, keeps jobs apart, and can be limited.
fn check_tenant(options: &Options, errors: &mut Errors) {
    let Options { tenant, per_tenant, key, on_collision, forward, .. } = options;
    if !tenant.is_present() {
        return per_tenant.reject("`per_tenant` needs a tenant; add `tenant = header(\"tenant\")`", errors);
    }
    if !options.effect.is_present() && per_tenant.value.is_some_and(|limits| limits.rate_limit.is_some()) {
        let message = "`rate_limit` applies only to external calls; add `effect = lease(\"60 seconds\")`, or use `running`";
        per_tenant.reject(message, errors);
    }
    if forward.value.iter().flatten().any(|name| name.value() == tenant::HEADER) {
        forward.reject("`tenant` already passes the header `tenant` on; remove it from `forward`", errors);
    }
    if options.schedule.is_present() {
        let message = "the job of a `schedule` has no tenant; remove `tenant`, and set `Job::tenant` on the jobs that it submits";
        tenant.reject(message, errors);
    } else if key.value.as_ref().is_some_and(Key::is_job_id)
        && tenant.value.as_ref().is_some_and(|source| !source.is_job_header())
    {
        let message = "a job carries its tenant in a header; write `tenant = header(\"tenant\")`, and submit it with \
                       `Job::tenant`";
        tenant.reject(message, errors);
    }
    if key.value.as_ref().is_some_and(|key| key.is_event_id() || key.is_job_id())
        && (on_collision.is(&Off) || on_collision.is(&Keyword::Skip))
    {
        let message = "a message would be ignored if another tenant had used its id; remove `on_collision`, and list the \
                       members that vary in `volatile`";
        on_collision.reject(message, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::args::Args;
    use crate::errors::Errors;
    use crate::options::Options;

    fn errors(attribute: &str) -> Vec<String> {
        let mut errors = Errors::default();
        let (options, invalid) = Options::parse(&Args::parse(attribute.parse().unwrap(), &mut errors));
        check(&options, invalid, &mut errors);
        errors.into_iter().map(|error| error.to_string()).collect()
    }

    #[test]
    fn rules_see_through_recipes() {
        for attribute in [
            r#"key = github, inbox = by_day, retention = "8 days""#,
            r#"key = uuid(stripe), event_time = shopify, retention = "8 days""#,
            "key = (unquoted(shopify), with(json::tenant)), format = protobuf",
        ] {
            assert!(errors(attribute).is_empty(), "{attribute}: {:?}", errors(attribute));
        }
        assert!(errors("key = uuid(github)")[0].contains("already a UUID"));
        assert!(errors("key = uuid(stripe_object)")[0].contains("cannot wrap a composite"));
    }

    #[test]
    fn volatile_needs_json_pointers_and_a_collision_check() {
        for (attribute, error) in [
            (r#"volatile = "/a""#, "`volatile` must be a list"),
            ("volatile = []", "the `volatile` list is empty"),
            (r#"volatile = ["a.b"]"#, r#"write "/a/b""#),
            (r#"volatile = ["/a"], on_collision = off"#, "compares no payloads"),
            (r#"volatile = ["/a"], key = content_hash"#, "cannot collide; remove `volatile`"),
            (r#"volatile = ["/a"], format = protobuf"#, "`format = protobuf`"),
            (r#"volatile = ["/a"], mode = upsert("safe")"#, "stores no keys"),
        ] {
            let errors = errors(attribute);
            std::assert_matches!(&*errors, [only] if only.contains(error), "{attribute}: {errors:?}");
        }
    }

    #[test]
    fn schedules_and_rate_limits_are_checked() {
        for (attribute, error) in [
            (r#"schedule = "0 2 * * *""#, "with a time zone"),
            (r#"schedule = cron("0 2 * * *")"#, "with a time zone"),
            (r#"schedule = every("1 h").skip()"#, "`schedule` must be"),
            (r#"schedule = every("1 h").without_overlap()"#, "never overlap"),
            (r#"schedule = every("5")"#, "has no unit"),
            (r#"schedule = every("10 ms")"#, "between 1 second and"),
            (r#"schedule = every("1 h"), key = content_hash"#, "differs for each period"),
            (r#"schedule = every("1 h"), when = header("a") == "b""#, "for `when`"),
            (r#"rate_limit = "5 per second""#, "only to external calls"),
            #[cfg(feature = "cron")]
            (r#"schedule = cron("0 25 * * *", "UTC")"#, "is invalid"),
            #[cfg(feature = "cron")]
            (r#"schedule = cron("0 2 * * *", "Europe/Berln")"#, "unknown time zone"),
        ] {
            let errors = errors(attribute);
            std::assert_matches!(&*errors, [only] if only.contains(error), "{attribute}: {errors:?}");
        }
    }

    #[test]
    fn a_tenant_option_without_an_effect_is_refused() {
        let limited = r#"key = job_id, tenant = header("tenant"), effect = lease("1 min"), on_unknown = retry,
                         per_tenant(running = 3, rate_limit = "5 per second",)"#;
        assert_eq!(errors(limited), [""; 0]);
        for (attribute, error) in [
            ("per_tenant(running = 3)", "add `tenant ="),
            (r#"tenant = header("t"), per_tenant(running = 0)"#, "positive integer"),
            (r#"tenant = header("t"), per_tenant(workers = 3)"#, "takes `running` and `rate_limit`"),
            (r#"tenant = header("t"), per_tenant(rate_limit = "5 per second")"#, "only to external calls"),
            (
                r#"tenant = header("t"), per_tenant(running = 3), key = idempotency_key"#,
                "not apply to requests",
            ),
            (r#"tenant = http_header("X-Tenant")"#, "read it from the body"),
            ("tenant = message_key", "one header or one JSON pointer"),
            (r#"tenant = json("/t"), format = protobuf"#, "cannot read JSON"),
            (r#"tenant = json("/t"), key = job_id"#, "`Job::tenant`"),
            (r#"tenant = json("/t"), forward = ["tenant"]"#, "remove it from `forward`"),
            (r#"tenant = header("tenant"), key = header("event_id"), on_collision = skip"#, "another tenant"),
            (r#"tenant = header("tenant"), key = job_id, on_collision = off"#, "another tenant"),
            (r#"tenant = header("tenant"), schedule = every("1 h")"#, "has no tenant"),
            (r#"rate_limit = "5 per second per key", effect = lease("1 min"), check = f"#, "`per_tenant("),
        ] {
            let errors = errors(attribute);
            std::assert_matches!(&*errors, [only] if only.contains(error), "{attribute}: {errors:?}");
        }
    }

    #[test]
    fn protobuf_rejects_nested_json_fields() {
        for option in [
            "key = (message_key, uuid(stripe))",
            "key = content_hash",
            "key = debezium",
            r#"when = header("a") == "b" || !(json("/c") == 1)"#,
            r#"sequence(header("version"), per = json("/id"))"#,
        ] {
            let errors = errors(&format!("format = protobuf, {option}"));
            std::assert_matches!(&*errors, [only] if only.contains("cannot read JSON"), "{option}: {errors:?}");
        }
    }
}
