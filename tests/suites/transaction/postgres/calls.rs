//! Call leases, regardless of the holder.

use std::sync::Arc;
use std::time::Duration;

use handstamp::confirm_call;
use handstamp_flow::{CallDecision, OnUnknown};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::calls::{
    CallLeaseRequest, CallLeaseResult, CallTerms, Lease, abandoned, release, renew, take,
};
use handstamp_inbox::transaction::Connections;

use super::both::handlers::Credits;
use super::both::number;
use super::both::timers::OUTBOX;
use super::{Store, execute, new_database};
use crate::database::Database;
use crate::messages::Assigned;

const SPAN: Duration = Duration::from_mins(1);

async fn is_renewed(database: &Database<Store>, lease: Lease) -> bool {
    renew(&database.pool, &[lease], SPAN).await.unwrap()[0].expect("it is not locked")
}

fn terms(on_unknown: OnUnknown) -> CallTerms<'static> {
    CallTerms {
        consumer: "Credits",
        key_definition: r#"header("event_id")"#,
        duration: SPAN,
        on_unknown,
        rate_limit: None,
    }
}

fn request(key: &str, row: Option<i64>) -> CallLeaseRequest {
    CallLeaseRequest {
        key: key.into(),
        idempotency_key: format!("Credits:{key}"),
        row,
        ..CallLeaseRequest::default()
    }
}

/// Requests leases for keys and their waiting rows.
async fn ask_all(
    database: &Database<Store>,
    on_unknown: OnUnknown,
    calls: &[(&str, Option<i64>)],
) -> Vec<Option<CallLeaseResult>> {
    let requests: Vec<_> = calls.iter().map(|&(key, row)| Arc::new(request(key, row))).collect();
    take(&Connections::of(&database.pool), &terms(on_unknown), &requests).await.unwrap()
}

async fn ask(database: &Database<Store>, on_unknown: OnUnknown) -> CallLeaseResult {
    ask_all(database, on_unknown, &[("a", None)]).await.remove(0).expect("it is not applied")
}

async fn made(database: &Database<Store>) -> Lease {
    let taken = ask(database, OnUnknown::Retry).await;
    assert_eq!(taken.decision, CallDecision::Make);
    taken.lease.expect("it is to be called")
}

#[tokio::test]
async fn c29_a_lease_is_exclusive_and_records_the_call_outcome() {
    let database = new_database().await;
    Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await;
    let first = made(&database).await;
    assert_eq!(ask(&database, OnUnknown::Retry).await.decision, CallDecision::Wait);
    assert!(is_renewed(&database, first).await);
    release(&Connections::of(&database.pool), first, false).await.unwrap();
    let CallLeaseResult { open, lease, .. } = ask(&database, OnUnknown::Park).await;
    assert_eq!(open, 0, "it has not acted");
    let second = lease.expect("it is to be called");
    assert!(!is_renewed(&database, first).await, "a recreated row reused a token");
    release(&Connections::of(&database.pool), second, true).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Park);
    let key = abandoned(&database.pool).await.unwrap().remove(0).idempotency_key;
    assert!(key.ends_with(":Credits:a"), "{key}");
    let third = made(&database).await;
    assert!(third.token > second.token && !is_renewed(&database, second).await);
    release(&Connections::of(&database.pool), second, false).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Wait, "the lease is another's");
    assert!(confirm_call(&mut *database.pool.acquire().await.unwrap(), &key).await.unwrap());
    release(&Connections::of(&database.pool), third, true).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Skip);
}

#[tokio::test]
async fn each_call_of_a_group_gets_its_own_decision() {
    let database = new_database().await;
    Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await;
    let jobs = vec![handstamp::Job::untyped("Credits", &()); 2];
    OUTBOX.submit_all(&mut *database.pool.acquire().await.unwrap(), jobs).await.unwrap();
    handstamp_inbox::jobs::cancel(&database.pool, vec![1]).await.unwrap();
    ask_all(&database, OnUnknown::Park, &[("running", None), ("unknown", None)]).await;
    execute(
        &database,
        "UPDATE {leases} SET locked_until = NULL WHERE event_key = 'unknown';
         INSERT INTO {inbox} (at, consumer, key) SELECT 0, id, 'applied' FROM {consumers}",
    )
    .await;
    let calls =
        [("dropped", Some(1)), ("running", None), ("applied", None), ("new", Some(2)), ("unknown", None)];
    let results = ask_all(&database, OnUnknown::Park, &calls).await;
    let decisions: Vec<_> = results.iter().map(|result| Some(result.as_ref()?.decision)).collect();
    assert_eq!(
        decisions,
        [None, Some(CallDecision::Wait), None, Some(CallDecision::Make), Some(CallDecision::Park)]
    );
    assert!(is_renewed(&database, results[3].as_ref().unwrap().lease.unwrap()).await);
    assert_eq!(number(&database, "SELECT count(*) FROM {leases}").await, 3);
}

#[tokio::test]
async fn no_call_begins_with_a_payload_that_was_corrected_since_it_was_read() {
    let database = new_database().await;
    Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await;
    OUTBOX
        .submit(&mut *database.pool.acquire().await.unwrap(), handstamp::Job::untyped("Credits", &()))
        .await
        .unwrap();
    execute(&database, "UPDATE {dead_letters} SET reason = 'failed', was_stored = true").await;
    handstamp_inbox::dead_letters::corrections::correct(&database.pool, 1, b"1", true).await.unwrap();
    for (revision, begins) in [(0, false), (1, true)] {
        let request = CallLeaseRequest { revision: Some(revision), ..request("a", Some(1)) };
        let taken =
            take(&Connections::of(&database.pool), &terms(OnUnknown::Park), &[Arc::new(request)]).await;
        assert_eq!(taken.unwrap()[0].is_some(), begins);
    }
}
