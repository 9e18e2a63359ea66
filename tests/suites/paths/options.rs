//! Every option on every path: it takes effect, or the compiler, the startup or the log and `doctor` say that it does not.

use std::time::{Duration, Instant};

use anyhow::ensure;
use handstamp::{BoxError, Effects, Json, Message, Next, State};
use handstamp_tests::{eventually, reached};
use serde_json::{Value, json};
use sqlx::Postgres;

use crate::fixture::{Broker, SOON, WATCH};
use crate::script::Behaviour::{Fail, Hang, Reject, Succeed};
use crate::script::{Event, Script};
use crate::service::{Entry, Letter, Service};
use crate::variant::{Variant, endpoint, variant};

/// The compile errors that list all options, and those that a request refuses.
const ALL_OPTIONS: &str = include_str!("../../../macros/src/args.rs");
const REFUSED_FOR_REQUESTS: [&str; 4] = [
    include_str!("../../attribute/ui/attribute/request_with_on_dead.stderr"),
    include_str!("../../attribute/ui/attribute/request_with_broker_options.stderr"),
    include_str!("../../attribute/ui/attribute/request_with_effect.stderr"),
    include_str!("../../attribute/ui/attribute/request_with_job_options.stderr"),
];

/// A row has the option, a handler with it, an endpoint with it unless that cannot compile, and a probe of its effect.
macro_rules! table {
    ($($name:ident: $option:literal, $messages:expr, $requests:expr, $probe:ident;)*) => {
        const ROWS: &[&str] = &[$($option),*];

        mod row {
            use super::*;

            crate::own_process::tests! { $($name: on_each_path($option, $messages, $requests, $probe);)* }
        }
    };
}

table! {
    consumer: "consumer", variant!(h(consumer = "credits", key = json("/id"))), Some(endpoint!(h(consumer = "credits"))), is_named;
    key: "key", variant!(h(key = json("/number"))), Some(endpoint!(h())), skips_a_duplicate;
    crate_path: "crate", variant!(h(crate = ::handstamp)), Some(endpoint!(h(crate = ::handstamp))), skips_a_duplicate;
    retention: "retention", variant!(h(retention = "30 days", on_late = apply)), Some(endpoint!(h(retention = "30 days"))), has_a_window;
    redelivered_by: "redelivered_by", variant!(h(redelivered_by = [stripe], on_late = apply)), Some(endpoint!(h(redelivered_by = [stripe]))), has_a_window;
    order_by_key: "order", variant!(h(order = key)), None, blocks_only_its_key;
    order_by_partition: "order", variant!(h(order = partition)), None, waits_for_a_retry;
    timeout: "timeout", variant!(h(timeout = "1 second")), Some(endpoint!(h(timeout = "1 second"))), times_out;
    format: "format", variant!(h(format = connect)), None, opens_the_envelope;
    when: "when", variant!(h(when = json("/type") == "deposit")), None, filters;
    start_at: "start_at", variant!(h(start_at = latest)), None, skips_the_past;
    on_tombstone: "on_tombstone", variant!(h(on_tombstone = park)), None, parks_a_tombstone;
    on_out_of_range: "on_out_of_range", variant!(h(on_out_of_range = earliest)), None, passes_a_gap;
    attempts: "attempts", variant!(h(attempts = 2, retry_for = off)), None, tries_twice;
    breaker: "breaker", variant!(h(breaker = off)), None, parks_in_an_outage;
    retry_for: "retry_for", variant!(h(attempts = 1, breaker = off, retry_for = "1 hour")), None, schedules_a_retry;
    on_failure_stop: "on_failure", variant!(h(on_failure = stop)), None, stops;
    on_failure_block: "on_failure", variant!(h(on_failure = block)), None, blocks;
    on_dead: "on_dead", variant!(scheduled h(key = header("event_id"), on_dead = give_up)), None, records_its_failure_handler;
    park_limit: "park_limit", variant!(h(park_limit = 2)), None, slows;
    on_stuck: "on_stuck", variant!(h(on_stuck = park)), None, parks_a_stuck_message;
    batch: "batch", variant!(h(batch = 2)), None, limits_a_transaction;
    isolation: "isolation", variant!(h(isolation = serializable)), Some(endpoint!(h(isolation = serializable))), is_serializable;
    around: "around", variant!(h(around = set_tenant)), Some(endpoint!(h(around = set_tenant))), runs_the_hook;
    forward: "forward", variant!(h(forward = ["tenant"])), Some(endpoint!(h(forward = ["tenant"]))), forwards;
    tenant: "tenant", variant!(h(tenant = json("/type"))), Some(endpoint!(h(tenant = header("tenant")))), passes_its_tenant_on;
    per_tenant: "per_tenant", variant!(h(tenant = json("/type"), mode = stored, per_tenant(running = 1))), None, runs_one_of_a_tenant;
    mode_stored: "mode", variant!(h(mode = stored)), None, runs_two_at_once;
    mode_upsert: "mode", variant!(h(key = content_hash, mode = upsert("a test"))), None, applies_each_change;
    workers: "workers", variant!(h(workers = 2)), None, runs_two_at_once;
    newer: "newer", variant!(h(newer(json("/version"), per = json("/account"), equal = skip))), None, skips_an_older_version;
    sequence: "sequence", variant!(h(sequence(json("/version"), per = json("/account"), first = 1))), None, reorders;
    on_collision: "on_collision", variant!(h(on_collision = skip)), None, skips_a_changed_copy;
    volatile: "volatile", variant!(h(volatile = ["/type"])), Some(endpoint!(h(volatile = ["/type"]))), skips_a_changed_copy;
    on_late: "on_late", variant!(h(retention = "30 days", event_time = json("/at"), on_late = skip)), None, skips_a_late_event;
    event_time: "event_time", variant!(h(retention = "30 days", event_time = json("/at"))), None, parks_a_late_event;
    inbox: "inbox", variant!(h(retention = "30 days", inbox = by_day)), None, uses_daily_tables;
    effect: "effect", variant!(leased h(effect = lease("60 seconds"), on_unknown = retry)), None, holds_a_lease;
    on_unknown: "on_unknown", variant!(leased h(effect = lease("60 seconds"), on_unknown = park, timeout = "1 second")), None, parks_an_unknown_outcome;
    check: "check", variant!(leased h(effect = lease("2 seconds"), check = has_acted, timeout = "1 second")), None, asks_the_provider;
    rate_limit: "rate_limit", variant!(leased h(effect = lease("60 seconds"), on_unknown = retry, rate_limit = "1 per second")), None, spaces_its_calls;
    schedule: "schedule", variant!(scheduled h(key = header("event_id"), schedule = every("1 hour"))), None, sets_a_timer;
}

#[test]
fn every_option_has_a_row() {
    let (list, _) = ALL_OPTIONS.split_once("const OPTIONS").unwrap().1.split_once("];").unwrap();
    let (mut options, mut rows): (Vec<_>, _) = (list.split('"').skip(1).step_by(2).collect(), ROWS.to_vec());
    options.sort_unstable();
    rows.sort_unstable();
    rows.dedup();
    assert_eq!(options, rows);
}

async fn on_each_path(
    option: &str,
    messages: Variant,
    requests: Option<Variant>,
    probe: impl AsyncFn(&mut Service),
) {
    for entry in Entry::ALL {
        let Some(variant) = (if entry == Entry::Request { requests } else { Some(messages) }) else {
            let mut errors = REFUSED_FOR_REQUESTS.iter().flat_map(|file| file.lines());
            assert!(
                errors.any(|line| line.starts_with("error") && line.contains(&format!("`{option}"))),
                "a request accepts it"
            );
            continue;
        };
        let mut service = Service::new(entry).await;
        if let Some(report) = report(&mut service, option, variant).await {
            eprintln!("reported: {report}");
        } else {
            probe(&mut service).await;
        }
        service.stop().await;
    }
}

/// Deploys a handler, and returns what the service says against its option.
async fn report(service: &mut Service, option: &str, variant: Variant) -> Option<String> {
    let name = format!("`{option}");
    if option == "start_at" && matches!(service.entry, Entry::Kafka | Entry::Queue) {
        let past = service.letter(None, Succeed);
        service.send(&past).await;
    }
    let mut started = service.deploy(variant).await;
    if !service.entry.has_worker() {
        let first = service.letter(None, Succeed);
        started = service.offer(&if option == "format" { in_envelope(first) } else { first }).await;
    }
    if let Err(refusal) = started {
        // These are parts of `effect`.
        let is_part = ["on_unknown", "check", "rate_limit"].contains(&option) && refusal.contains("`effect");
        assert!(refusal.contains(&name) || is_part, "{refusal}");
        return Some(refusal);
    }
    let log = service.log();
    let line = log.lines().find(|line| line.contains(&name) && line.contains("has no effect"))?;
    if service.entry.has_worker() {
        until_doctor_says(service, &name, "has no effect").await;
    }
    Some(line.to_owned())
}

async fn until_doctor_says(service: &Service, name: &str, text: &str) {
    eventually(SOON, async || {
        let output = service.run("KAFKA_BROKERS= handstamp doctor").await.text;
        ensure!(output.lines().any(|line| line.contains(name) && line.contains(text)), "{output}");
        Ok(())
    })
    .await;
}

async fn send(service: &mut Service, account: Option<&str>, behaviour: crate::script::Behaviour) -> Letter {
    let letter = service.letter(account, behaviour);
    service.send(&letter).await;
    letter
}

/// Applies an event, and checks that some row meets a condition.
async fn leaves_row(service: &mut Service, rows: &str) {
    service.apply_next().await;
    assert!(service.fixture.count(&format!("SELECT count(*) FROM {rows}")).await > 0, "no {rows}");
}

/// Checks that an event is neither applied nor parked.
async fn is_skipped(service: &mut Service, letter: &Letter, effects: usize) {
    match service.entry {
        Entry::Kafka => service.send(letter).await,
        _ => service.offer(letter).await.expect("it is accepted"),
    }
    service.settle().await;
    assert_eq!((service.effects(letter).await, service.fixture.waiting("true").await), (effects, 0));
}

async fn is_named(service: &mut Service) {
    leaves_row(service, "handstamp.processed_messages WHERE consumer = 'credits'").await;
}

async fn skips_a_duplicate(service: &mut Service) {
    let letter = service.apply_next().await;
    is_skipped(service, &letter, 1).await;
}

async fn has_a_window(service: &mut Service) {
    leaves_row(service, "handstamp.sweeps WHERE window_seconds >= 30 * 86400").await;
}

async fn blocks_only_its_key(service: &mut Service) {
    send(service, Some("a"), crate::script::Behaviour::Defer).await;
    let next = send(service, Some("a"), Succeed).await;
    let other = send(service, Some("b"), Succeed).await;
    service.until_applied(&other).await;
    assert_eq!(service.effects(&next).await, 0);
}

async fn waits_for_a_retry(service: &mut Service) {
    let failing = send(service, Some("a"), Fail).await;
    let next = send(service, Some("a"), Succeed).await;
    service.until_called(&failing, 2).await;
    service.fixture.script.set_all(Succeed);
    service.until_applied(&next).await;
    assert_eq!(service.fixture.applied().await, [failing.event.number, next.event.number]);
}

async fn times_out(service: &mut Service) {
    let hanging = send(service, None, Hang).await;
    service.until_called(&hanging, 2).await;
    let log = service.log();
    assert!(log.contains("timed out after 1s") || !log.contains("timed out after"), "{log}");
}

fn in_envelope(letter: Letter) -> Letter {
    Letter { payload: json!({ "schema": { "type": "struct" }, "payload": letter.payload }), ..letter }
}

async fn opens_the_envelope(service: &mut Service) {
    let letter = in_envelope(service.letter(None, Succeed));
    service.send(&letter).await;
    service.until_applied(&letter).await;
}

async fn filters(service: &mut Service) {
    let other = service.letter(None, Succeed).with("type", "refund");
    if matches!(service.entry, Entry::Job | Entry::Timer) {
        service.send(&other).await;
        return service.fixture.until_waiting("reason = 'filter'", 1).await;
    }
    is_skipped(service, &other, 0).await;
}

async fn skips_the_past(service: &mut Service) {
    assert_eq!(service.fixture.events.len(), 1, "only a broker has a past");
    let new = service.apply_next().await;
    assert_eq!(service.fixture.applied().await, [new.event.number]);
}

async fn parks_a_tombstone(service: &mut Service) {
    let tombstone = Letter { payload: Value::Null, ..service.letter(None, Succeed) };
    if service.entry == Entry::Webhook {
        return assert_eq!(service.offer(&tombstone).await, Err("400 Bad Request".to_owned()));
    }
    service.send(&tombstone).await;
    service.settle().await;
    assert_eq!(service.fixture.waiting("true").await, 1);
}

async fn passes_a_gap(service: &mut Service) {
    service.apply_next().await;
    service.stop().await;
    send(service, None, Succeed).await;
    let kept = send(service, None, Succeed).await;
    let Broker::Kafka(topic) = &service.fixture.broker else { panic!("only Kafka has offsets") };
    topic.delete_records_before(0, 2).await;
    service.restart().await.expect("the partition is not halted");
    service.until_applied(&kept).await;
}

async fn tries_twice(service: &mut Service) {
    let failing = send(service, None, Fail).await;
    service.fixture.until_waiting("reason = 'failed' AND replay_at IS NULL", 1).await;
    assert_eq!(service.calls(&failing), 2);
}

/// With a breaker, the third message would wait at the worker.
async fn parks_in_an_outage(service: &mut Service) {
    for key in ["a", "b", "c", "d"] {
        send(service, Some(key), Fail).await;
    }
    service.fixture.until_waiting("reason = 'failed'", 4).await;
    assert!(!service.log().contains("circuit breaker"), "{}", service.log());
}

async fn schedules_a_retry(service: &mut Service) {
    send(service, None, Fail).await;
    service.fixture.until_waiting("reason = 'failed' AND replay_at IS NOT NULL", 1).await;
}

async fn stops(service: &mut Service) {
    send(service, None, Reject).await;
    send(service, None, Reject).await;
    service.worker.take().expect("a worker").ended().await.expect_err("the worker stops");
}

async fn slows(service: &mut Service) {
    send(service, None, Reject).await;
    send(service, None, Reject).await;
    let slowed = "SELECT count(slowed_build) FROM handstamp.consumers";
    eventually(SOON, async || reached(service.fixture.count(slowed).await, 1)).await;
}

async fn blocks(service: &mut Service) {
    let rejected = send(service, None, Reject).await;
    service.until_called(&rejected, 3).await;
    assert_eq!(service.fixture.waiting("true").await, 0);
}

async fn parks_a_stuck_message(service: &mut Service) {
    service
        .fixture
        .execute(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE lock_not_available; END $$;
             CREATE TRIGGER refuse BEFORE INSERT ON effects FOR EACH ROW WHEN (NEW.event = 0) EXECUTE FUNCTION refuse()",
        )
        .await;
    let stuck = send(service, None, Succeed).await;
    assert_eq!(stuck.event.number, 0, "only a worker counts failures");
    let parked = async || reached(service.fixture.waiting("reason <> 'stored'").await, 1);
    eventually(Duration::from_mins(5), parked).await;
}

async fn limits_a_transaction(service: &mut Service) {
    let first = send(service, Some("a"), Hang).await;
    service.until_called(&first, 1).await;
    for _ in 0..30 {
        send(service, Some("a"), Succeed).await;
    }
    service.fixture.script.set_all(Succeed);
    service.fixture.until_applied(&service.fixture.events).await;
    let largest = "SELECT count(*) FROM effects GROUP BY transaction ORDER BY 1 DESC LIMIT 1";
    assert!(service.fixture.count(largest).await <= 2);
}

async fn is_serializable(service: &mut Service) {
    leaves_row(service, "effects WHERE isolation = 'serializable'").await;
}

async fn set_tenant(_: &Message, mut next: Next<'_, Postgres>) -> Result<(), BoxError> {
    sqlx::query("SELECT set_config('app.tenant', 'north', true)").execute(next.connection()).await?;
    Ok(next.run().await?)
}

async fn runs_the_hook(service: &mut Service) {
    leaves_row(service, "effects WHERE tenant = 'north'").await;
}

async fn forwards(service: &mut Service) {
    leaves_row(service, "handstamp.sink_outbox WHERE position('north' IN headers) > 0").await;
}

async fn passes_its_tenant_on(service: &mut Service) {
    leaves_row(service, "handstamp.sink_outbox WHERE position('tenant' IN headers) > 0").await;
}

async fn runs_one_of_a_tenant(service: &mut Service) {
    let slow = send(service, None, Hang).await;
    service.until_called(&slow, 1).await;
    let next = send(service, None, Succeed).await;
    tokio::time::sleep(WATCH).await;
    assert_eq!(service.calls(&next), 0);
    service.fixture.script.set_all(Succeed);
}

async fn runs_two_at_once(service: &mut Service) {
    assert!(service.entry.has_worker(), "direct calls overlap without the option");
    let slow = send(service, None, Hang).await;
    service.until_called(&slow, 1).await;
    service.apply_next().await;
    service.fixture.script.set_all(Succeed);
}

/// A value returns, and each change must get an event that no consumer takes for a duplicate.
async fn applies_each_change(service: &mut Service) {
    let letter = service.letter(None, Succeed);
    for (applied, price) in (1..).zip([10, 12, 10]) {
        service.send(&letter.clone().with("price", price)).await;
        eventually(SOON, async || reached(service.effects(&letter).await, applied)).await;
    }
    let repeated = "SELECT count(*) - count(DISTINCT event_id) FROM handstamp.sink_outbox";
    assert_eq!(service.fixture.count(repeated).await, 0, "changes share an event id");
}

async fn skips_an_older_version(service: &mut Service) {
    let newer = service.letter(Some("a"), Succeed).with("version", 2);
    service.send(&newer).await;
    service.until_applied(&newer).await;
    let older = service.letter(Some("a"), Succeed);
    is_skipped(service, &older, 0).await;
}

async fn reorders(service: &mut Service) {
    let second = service.letter(Some("a"), Succeed).with("version", 2);
    service.send(&second).await;
    let first = send(service, Some("a"), Succeed).await;
    service.until_applied(&second).await;
    assert!(service.fixture.applied().await.ends_with(&[first.event.number, second.event.number]));
}

async fn skips_a_changed_copy(service: &mut Service) {
    let letter = service.apply_next().await;
    is_skipped(service, &letter.with("type", "resent"), 1).await;
}

async fn late_event(service: &mut Service) -> Letter {
    service.apply_next().await;
    service.fixture.execute("UPDATE handstamp.sweeps SET forgotten_before = 86400").await;
    service.letter(None, Succeed).with("at", "2019-06-01T00:00:00Z")
}

async fn skips_a_late_event(service: &mut Service) {
    let late = late_event(service).await;
    is_skipped(service, &late, 0).await;
}

async fn parks_a_late_event(service: &mut Service) {
    let late = late_event(service).await;
    service.send(&late).await;
    service.fixture.until_waiting("reason = 'late'", 1).await;
}

async fn uses_daily_tables(service: &mut Service) {
    leaves_row(service, "handstamp.inbox_by_day").await;
}

async fn holds_a_lease(service: &mut Service) {
    let slow = send(service, None, Hang).await;
    service.until_called(&slow, 1).await;
    assert_eq!(
        service.fixture.count("SELECT count(*) FROM handstamp.leases WHERE locked_until > now()").await,
        1
    );
    service.fixture.script.set_all(Succeed);
    service.until_applied(&slow).await;
}

async fn parks_an_unknown_outcome(service: &mut Service) {
    let unanswered = send(service, None, Hang).await;
    service.fixture.until_waiting("reason = 'unknown'", 1).await;
    assert_eq!(service.calls(&unanswered), 1);
}

#[expect(clippy::unused_async, reason = "a check is asynchronous")]
async fn has_acted(event: Json<Event>, _: State<Script>, fx: &mut Effects) -> Result<bool, BoxError> {
    fx.execute("INSERT INTO effects (event) VALUES ($1)", (event.0.number,));
    Ok(true)
}

async fn asks_the_provider(service: &mut Service) {
    let unanswered = send(service, None, Hang).await;
    service.until_applied(&unanswered).await;
    assert_eq!(service.calls(&unanswered), 1);
}

async fn spaces_its_calls(service: &mut Service) {
    let started = Instant::now();
    for _ in 0..4 {
        service.apply_next().await;
    }
    assert!(started.elapsed() >= Duration::from_secs(3));
}

#[handstamp::idempotent(consumer = "failures", key = header("event_id"))]
async fn give_up(conn: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

async fn records_its_failure_handler(service: &mut Service) {
    let handlers = "SELECT count(*) FROM handstamp.failure_handlers";
    eventually(SOON, async || reached(service.fixture.count(handlers).await, 1)).await;
}

async fn sets_a_timer(service: &mut Service) {
    let schedules = "SELECT count(*) FROM handstamp.timers WHERE schedule IS NOT NULL";
    eventually(SOON, async || reached(service.fixture.count(schedules).await, 1)).await;
}
