//! A connection that goes silent during a statement is closed, and its message can be retried.
//!
//! The limits are long, so once nothing answers any more the clock runs ahead to the next one.

use std::time::Duration;

use handstamp::{Disposition, FailureKind, apply};
use handstamp_tests::{Cut, Proxy};
use tokio::time::{self, Instant, timeout};

use super::both::handlers::Credits;
use super::{effects, new_database};
use crate::database::{WAIT_TIMEOUT, server};
use crate::messages::{kind, message};

/// How the job ended whose statement with these bytes was not answered, and how long that took.
///
/// Run again it finds no trace of the first run, and a connection that answers.
async fn silence_at(statement: &'static [u8]) -> (FailureKind, Duration) {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    apply::<Credits>(&pool, &message("warm-up")).await.unwrap();
    proxy.cut(Cut::Silent(statement));
    let event = message("evt-1");
    let run = async {
        let failed = timeout(2 * WAIT_TIMEOUT, apply::<Credits>(&pool, &event)).await;
        (kind(failed.expect("it does not hang")), Instant::now())
    };
    let silence = async {
        proxy.silenced().await;
        time::pause();
        Instant::now()
    };
    let ((kind, ended), silent) = tokio::join!(run, silence);
    time::resume();
    assert_eq!(apply::<Credits>(&pool, &event).await.unwrap(), Disposition::Applied);
    assert_eq!(effects(&database).await, ["warm-up", "evt-1"]);
    (kind, ended - silent)
}

/// With what passed between the statement and the moment its silence was noticed.
fn assert_about(took: Duration, limit: Duration) {
    let second = Duration::from_secs(1);
    assert!(took + second > limit && took < limit + second, "{took:?}");
}

#[tokio::test]
async fn an_unanswered_begin_fails_after_five_seconds() {
    let (kind, took) = Box::pin(silence_at(b"BEGIN")).await;
    assert_eq!(kind, FailureKind::Environment);
    assert_about(took, Duration::from_secs(5));
}

#[tokio::test]
async fn an_unanswered_claim_fails_after_ten_seconds() {
    let (kind, took) = Box::pin(silence_at(b"claim_one")).await;
    assert_eq!(kind, FailureKind::Environment);
    assert_about(took, Duration::from_secs(10));
}

#[tokio::test]
async fn an_unanswered_commit_is_unknown_after_thirty_seconds() {
    let (kind, took) = Box::pin(silence_at(b"COMMIT\0")).await;
    assert_eq!(kind, FailureKind::CommitUnknown);
    // It then asks whether the commit waits for a standby. The clock runs ahead to that question's limit of one second.
    assert_about(took, Duration::from_secs(30 + 1));
}
