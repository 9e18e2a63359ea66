use std::time::Duration;

use handstamp_flow::Cause;
use handstamp_inbox::apply::{Consumer, Duplicate};

use super::handlers::Credits;
use super::{execute, new_database};
use crate::messages::{Assigned, message_at};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn a_duplicate_reports_its_cause_and_age() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let applied = assigned.run_whole(&credits, [message_at("evt-1", 0), message_at("evt-2", 1)], 2).await;
    assert_eq!(applied.unwrap().duplicates, []);
    execute(&database, "UPDATE {inbox} SET at = at - 3600").await;

    let again = [message_at("evt-1", 0), message_at("evt-2", 1), message_at("evt-2", 2)];
    let done = assigned.run_whole(&credits, again, 3).await.unwrap();
    let causes: Vec<_> = done.duplicates.iter().map(|duplicate| duplicate.cause).collect();
    assert_eq!(causes, [Cause::Redelivery, Cause::Redelivery, Cause::Republish]);
    for Duplicate { age, .. } in done.duplicates {
        let age = age.expect("its key is remembered");
        assert!((HOUR..HOUR + Duration::from_mins(5)).contains(&age), "{age:?}");
    }
}

#[tokio::test]
async fn an_in_batch_duplicate_is_a_resend_without_an_age() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let in_batch_duplicates = [message_at("evt-1", 0), message_at("evt-1", 1)];
    let done = assigned.run_whole(&credits, in_batch_duplicates, 2).await.unwrap();
    assert_eq!(done.duplicates, [Duplicate { cause: Cause::Republish, age: None }]);
}
