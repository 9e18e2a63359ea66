//! Call leases, regardless of the holder.

use std::time::Duration;

use handstamp::confirm_call;
use handstamp_flow::{CallDecision, OnUnknown};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::calls::{CallLeaseRequest, CallLeaseResult, Lease, abandoned, release, renew, take};
use handstamp_inbox::transaction::Connections;

use super::handlers::Credits;
use super::{Store, new_database};
use crate::database::Database;
use crate::messages::Assigned;

const SPAN: Duration = Duration::from_mins(1);

async fn is_renewed(database: &Database<Store>, lease: Lease) -> bool {
    renew(&database.pool, &[lease], SPAN).await.unwrap()[0].expect("it is not locked")
}

async fn ask(database: &Database<Store>, on_unknown: OnUnknown) -> CallLeaseResult {
    let asked = CallLeaseRequest {
        units: handstamp_flow::waiting::UnitLocks::default(),
        rate_limit: None,
        is_cancelled: None,
        consumer: "Credits",
        key_definition: r#"header("event_id")"#,
        key: b"a",
        idempotency_key: "Credits:a",
        duration: SPAN,
        on_unknown,
        letter: None,
    };
    take(&Connections::of(&database.pool), &asked).await.unwrap().expect("it is not applied")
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
    // Only PostgreSQL runs handlers under a lease.
    if <Store as sqlx::Database>::NAME == "PostgreSQL" {
        assert!(!is_renewed(&database, first).await, "a recreated row reused a token");
    }
    release(&Connections::of(&database.pool), second, true).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Park);
    assert_eq!(abandoned(&database.pool).await.unwrap()[0].idempotency_key, "Credits:a");
    let third = made(&database).await;
    assert!(third.token > second.token && !is_renewed(&database, second).await);
    release(&Connections::of(&database.pool), second, false).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Wait, "the lease is another's");
    assert!(confirm_call(&database.pool, "Credits:a").await.unwrap());
    release(&Connections::of(&database.pool), third, true).await.unwrap();
    assert_eq!(ask(&database, OnUnknown::Park).await.decision, CallDecision::Skip);
}
