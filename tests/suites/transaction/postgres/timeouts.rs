//! Case C24: pruning under server-side timeouts.

use std::sync::Arc;
use std::time::Duration;

use handstamp_inbox::apply::Consumer;
use handstamp_inbox::retention::{
    LeaseRefusal, Step, SweepLease, SweepReport, SweepThrottle, Window, count, declare, now,
};
use sqlx::{Connection as _, PgPool};

use super::both::handlers::Credits;
use super::faults::{blocked, holding};
use super::{Store, execute, insert_keys, keys, new_database};
use crate::database::Database;
use crate::messages::Assigned;

/// A deletion takes 0.2 ms or more for each key, so that the server ends a large one.
const SLOW_DELETIONS: &str = "
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM pg_sleep(0.0002); RETURN OLD; END $$;
    CREATE TRIGGER slow BEFORE DELETE ON {inbox} FOR EACH ROW EXECUTE FUNCTION slow()";

/// Sweeps until a pass completes. Returns how often another sweeper held the lease.
async fn sweep(pool: &PgPool, database: &Database<Store>, who: &str) -> (Option<SweepReport>, usize) {
    let consumer = handstamp_inbox::consumers::get(pool, "Credits").await.unwrap().id;
    let mut theirs = 0;
    loop {
        match SweepLease::take(pool, consumer, &Arc::from(who), false).await.unwrap() {
            Ok(sweep_lease) => {
                let pass = sweep_lease.begin(None, None).await.unwrap().expect("it has a window");
                return (pass.finish(false).await.unwrap(), theirs);
            }
            Err(LeaseRefusal::HeldElsewhere) => theirs += 1,
            Err(LeaseRefusal::NotDue) => return (None, theirs),
            Err(LeaseRefusal::Disabled) => panic!("it has a window"),
        }
        // Both are to try at the same time, not one after the other.
        let _ = keys(database).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c24_a_statement_timeout_shrinks_batches_and_the_pass_completes() {
    let mut database = new_database().await;
    let id = Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await.id;
    let window = Window::new(Duration::from_hours(7 * 24)).unwrap();
    declare(&database.pool, id, Some(window)).await.unwrap();
    execute(&database, "DELETE FROM {progress}").await;
    let week_ago = now(&database.pool).await.unwrap().before(7 * 86_400);
    insert_keys(&database, id, 4_000, week_ago.before(1)).await;
    insert_keys(&database, id, 1_000, week_ago.before(-600)).await;
    execute(
        &database,
        "INSERT INTO {dead_letters} (consumer, reason, error, attempts, source, payload_digest, headers, parked_at)
         VALUES (1, 'failed', '', 1, '', '', '', now() - interval '1 year')",
    )
    .await;
    execute(&database, SLOW_DELETIONS).await;
    let _reader = holding(&database, "SELECT count(*) FROM handstamp.inbox").await;
    let hurried = [("statement_timeout", "200ms")];
    let (one, other) = (database.pool_of_role(&hurried).await, database.pool_of_role(&hurried).await);

    let (one, other) = tokio::join!(sweep(&one, &database, "one"), sweep(&other, &database, "other"));
    let passes: Vec<_> = [&one.0, &other.0].into_iter().flatten().collect();
    assert_eq!(passes.len(), 1, "only one of them has swept");
    assert!(one.1 + other.1 > 0, "they did not meet");
    assert_eq!((passes[0].deleted, keys(&database).await), (4_000, 1_000));
    assert_eq!(count(&database.pool, id, week_ago).await.unwrap(), 0);
    let letters: i64 = sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters")
        .fetch_one(&database.pool)
        .await
        .unwrap();
    assert_eq!(letters, 1);
}

/// It looks for as long as it takes to read a row; the holder of the sweep lease waits that long.
#[tokio::test]
async fn a_lease_check_does_not_end_a_running_pass() {
    let database = new_database().await;
    let id = Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await.id;
    let window = Window::new(Duration::from_hours(7 * 24)).unwrap();
    declare(&database.pool, id, Some(window)).await.unwrap();
    let sweep_lease = SweepLease::take(&database.pool, id, &Arc::from("one"), false).await.unwrap().unwrap();
    let mut pass = sweep_lease.begin(None, None).await.unwrap().unwrap();
    let observer = holding(&database, "SELECT FROM handstamp.sweeps FOR UPDATE").await;
    let (step, ()) = tokio::join!(pass.next_batch(SweepThrottle::default()), async {
        blocked(&database).await;
        observer.close().await.unwrap();
    });
    std::assert_matches!(step.unwrap(), Step::Finished(_));
}

#[tokio::test]
async fn the_server_ends_a_reading_transaction_that_its_worker_abandons() {
    let database = new_database().await;
    let mut reading = handstamp_inbox::transaction::begin_reading(&database.pool).await.unwrap();
    let timeout = sqlx::query_scalar::<_, String>("SHOW idle_in_transaction_session_timeout");
    assert_eq!(timeout.fetch_one(&mut *reading).await.unwrap(), "30s");
}
