//! The current build continues the keyed jobs, schedules and rate limits of a release.

use crate::harness::build::Build::Current;
use crate::harness::build::run;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::Event;
use crate::harness::release::Release;

on_both_databases! { since V0_1_4:
    keyed_jobs_run_in_order_before_new_ones,
    schedules_fire_once_and_keep_their_phase,
}

per_release! { since V0_1_4:
    taken_permit_delays_the_next_call,
}

const DAY_MS: i64 = 86_400_000;
/// The attribute's schedule, whose name is empty, and then the repeating timer.
const SCHEDULES: &str = "handstamp.timers WHERE schedule = 'every 86400000' ORDER BY name";

/// Holds only while this build derives the same order keys as the release.
async fn keyed_jobs_run_in_order_before_new_ones(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let applied = "applied WHERE idempotency_key LIKE 'statements:%'";
    // No released job is due until the new ones have had their chance to overtake.
    database.postpone(1).await;
    run(Current.service(&database, &["submit", "a-4 b-4 c-1"])).await;
    let worker = Current.schedule_worker(&database).await;
    database.wait_for_count("applied WHERE idempotency_key = 'statements:c-1'", 1).await;
    worker.stop().await;
    assert_eq!(database.applied(Current, "statements").await, ["statements:c-1"]);

    database.postpone(-1).await;
    let worker = Current.schedule_worker(&database).await;
    database.wait_for_count(applied, 9).await;
    worker.stop().await;
    for prefix in ["statements:a-", "statements:b-"] {
        let expected = [1, 2, 3, 4].map(|number| format!("{prefix}{number}"));
        assert_eq!(database.applied(Current, prefix).await, expected);
    }
}

async fn schedules_fire_once_and_keep_their_phase(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    // After its time, a period's id has a hash of the timer's name, which keeps the period from running twice.
    let state = "id || ' ' || next_ms || ' ' || substr(event_id, 15)";
    let (released, next) =
        (database.column(state, SCHEDULES).await, database.column("next_ms", SCHEDULES).await);
    assert_eq!(released.len(), 2);
    // Two periods are then due, and both run.
    let rewind = format!(
        "UPDATE handstamp.timers SET next_ms = next_ms - {} WHERE schedule = 'every {DAY_MS}'",
        2 * DAY_MS
    );
    database.execute(&rewind).await;
    let worker = Current.schedule_worker(&database).await;
    database.wait_for_count("applied WHERE idempotency_key LIKE '% due=%'", 4).await;
    worker.stop().await;

    for (label, next) in ["digests", "renewals:north"].into_iter().zip(next) {
        let due = [2, 1].map(|days| next.parse::<i64>().expect("a time") - days * DAY_MS);
        assert_eq!(database.applied(Current, label).await, due.map(|due| format!("{label} due={due}")));
    }
    assert_eq!(database.column(state, SCHEDULES).await, released);
    run(Current.service(&database, &["repeat"])).await;
    assert_eq!(database.column(state, SCHEDULES).await, released, "setting the timer again changed it");
}

/// The limit is one call an hour, and the release made one ten minutes ago.
async fn taken_permit_delays_the_next_call(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let message = Event::new("mails", "second").message();
    let mut apply = Current.service(&database, &["apply", "mails", &message.to_string()]);
    let refused = apply.output().await.expect("start the service");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("rate_limit"), "{}: {error}", refused.status);

    database.execute("UPDATE handstamp.rate_limits SET last_micros = last_micros - 3600000000").await;
    assert_eq!(Current.apply(&database, "mails", &message).await, "applied");
    assert_eq!(database.applied(Current, "").await, ["mails:second"]);
    let prefixes = database.call_prefixes("mails").await;
    assert_eq!(prefixes.len(), 1, "the provider must get keys of the same form as before: {prefixes:?}");
}
