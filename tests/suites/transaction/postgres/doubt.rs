//! A call that may have acted is neither repeated nor refunded until somebody knows.

use std::sync::{Arc, Mutex};

use handstamp::testing::{register, run_with_retries};
use handstamp::{
    BoxError, Effects, Job, JobCancellation, JobFailure, JobRef, JobState, Json, Outbox, State, Worker,
    confirm_call, idempotent, not_sent, reject,
};
use handstamp_inbox::calls::Verdict;
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::waiting::transitions::retry_later;
use handstamp_inbox::{consumers, jobs};
use sqlx::{PgConnection, Postgres};

use super::both::handlers::record;
use super::both::number;
use super::{effects, execute, new_database};
use crate::database::Database;

static OUTBOX: Outbox = Outbox::without_relay();

/// The idempotency key of each call.
#[derive(Clone, Default)]
struct Provider(Arc<Mutex<Vec<String>>>);

fn transfer(kind: &str, provider: &Provider, fx: &mut Effects) -> Result<(), BoxError> {
    provider.0.lock().unwrap().push(fx.call().idempotency_key.clone());
    match kind {
        "timeout" | "dropped" => return Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()),
        "refused" => return Err(not_sent("connection refused").into()),
        "declined" => return Err(reject("declined").into()),
        "unwritable" => drop(fx.execute("INSERT INTO missing VALUES ($1)", (1,))),
        _ => {}
    }
    Ok(())
}

macro_rules! payouts {
    ($($name:ident = $consumer:literal ($($options:tt)*);)*) => {$(
        #[idempotent(consumer = $consumer, key = job_id, effect = lease("30 seconds"), on_dead = refund, $($options)*)]
        async fn $name(Json(kind): Json<String>, State(provider): State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
            tokio::task::yield_now().await;
            transfer(&kind, &provider, fx)
        }
    )*};
}

payouts! {
    parks = "parks" (on_unknown = park);
    retries = "retries" (on_unknown = retry, attempts = 3, retry_for = off);
    checks = "checks" (check = was_paid, attempts = 1, retry_for = off);
}

async fn was_paid(Json(kind): Json<String>, _: State<Provider>, _: &mut Effects) -> Result<bool, BoxError> {
    tokio::task::yield_now().await;
    Ok(kind == "timeout")
}

#[idempotent(consumer = "refunds", key = job_id)]
async fn refund(_: Json<String>, failure: JobFailure, conn: &mut PgConnection) -> sqlx::Result<()> {
    record(&format!("{} {}", failure.reason, failure.error), conn).await
}

struct Bank {
    database: Database<Postgres>,
    provider: Provider,
    consumer: &'static str,
}

impl Bank {
    /// Submits one payout.
    async fn new(consumer: &'static str, kind: &str) -> Self {
        let bank = Self { database: new_database().await, provider: Provider::default(), consumer };
        bank.run().await;
        bank.submit(Job::untyped(consumer, &kind).id("a")).await;
        bank
    }

    async fn submit(&self, job: Job) {
        OUTBOX.submit(&mut *self.database.pool.acquire().await.unwrap(), job.key("seller")).await.unwrap();
    }

    /// Returns how many calls and refunds there have been.
    async fn run(&self) -> (usize, usize) {
        let worker = Worker::builder(self.database.pool.clone())
            .consume_enqueued::<refund>()
            .state(self.provider.clone());
        let worker =
            worker.consume_enqueued::<parks>().consume_enqueued::<retries>().consume_enqueued::<checks>();
        // Each test checks the state in which its job ends.
        if let Err(failure) = run_with_retries(&worker).await {
            assert!(failure.to_string().contains("expect_parked(1)"), "{failure}");
        }
        let calls = self.provider.0.lock().unwrap().len();
        (calls, effects(&self.database).await.len())
    }

    async fn state(&self) -> JobState {
        let mut connection = self.database.pool.acquire().await.unwrap();
        OUTBOX.job_status(&mut *connection, JobRef::untyped(self.consumer, "a")).await.unwrap().unwrap().state
    }

    async fn drop(&self, verdict: Option<Verdict>) -> Result<(), String> {
        let selection = Selection { letters: vec![1], ..Selection::default() };
        let dropped = replays::drop_with_verdict(&self.database.pool, &selection, verdict).await;
        dropped.map(drop).map_err(|failure| failure.to_string())
    }
}

#[tokio::test]
async fn a_timeout_is_charged_once_and_refunded_only_on_an_operators_word() {
    for (verdict, refunds, state) in
        [(Verdict::Acted, 0, JobState::Applied), (Verdict::NotActed, 1, JobState::Cancelled)]
    {
        let bank = Bank::new("parks", "timeout").await;
        assert_eq!(bank.run().await, (1, 0));
        let mut connection = bank.database.pool.acquire().await.unwrap();
        let answer = OUTBOX.cancel_job(&mut *connection, JobRef::new::<parks>("a")).await.unwrap();
        drop(connection);
        std::assert_matches!(answer, JobCancellation::TooLate(_));
        assert!(bank.drop(None).await.unwrap_err().contains("--not-acted"));
        bank.drop(Some(verdict)).await.unwrap();
        assert_eq!((bank.run().await, bank.state().await), ((1, refunds), state));
    }
}

#[tokio::test]
async fn a_call_that_was_not_sent_is_retried_and_then_refunded() {
    let bank = Bank::new("parks", "refused").await;
    let (calls, refunds) = bank.run().await;
    assert!(calls > 5 && refunds == 1, "{calls}, {refunds}");
    assert!(bank.drop(Some(Verdict::Acted)).await.unwrap_err().contains("without --acted"));
}

#[tokio::test]
async fn a_successful_call_whose_write_fails_is_neither_repeated_nor_refunded() {
    for consumer in ["parks", "retries"] {
        let bank = Bank::new(consumer, "unwritable").await;
        assert_eq!(bank.run().await, (1, 0));
        assert!(bank.drop(Some(Verdict::NotActed)).await.unwrap_err().contains("succeeded"));
    }
}

#[tokio::test]
async fn a_check_settles_the_last_attempt() {
    let bank = Bank::new("checks", "timeout").await;
    assert_eq!((bank.run().await, bank.state().await), ((1, 0), JobState::Applied));
    let bank = Bank::new("checks", "dropped").await;
    assert_eq!((bank.run().await, bank.state().await), ((1, 1), JobState::Failed));
    assert_eq!(effects(&bank.database).await, ["failed timed out"]);
    // The provider's lookup lags behind a call that has succeeded.
    let bank = Bank::new("checks", "unwritable").await;
    assert_eq!(bank.run().await, (1, 0));
}

#[tokio::test]
async fn cancelling_a_job_in_doubt_stops_it_until_its_verdict() {
    let bank = Bank::new("retries", "timeout").await;
    assert_eq!(bank.run().await, (3, 0));
    execute(&bank.database, "UPDATE {dead_letters} SET reason = 'stored', replay_at = now()").await;
    retry_later(&bank.database.pool, 1, 1, "timed out", std::time::Duration::ZERO).await.unwrap();
    assert_eq!(jobs::cancel(&bank.database.pool, vec![1]).await.unwrap().may_have_acted, [1]);
    assert_eq!((bank.run().await, bank.state().await), ((3, 0), JobState::Failed));
    bank.drop(Some(Verdict::NotActed)).await.unwrap();
    assert_eq!(bank.run().await, (3, 1));
}

#[tokio::test]
async fn a_refunded_decline_frees_its_key_and_a_bulk_replay_skips_declines() {
    let bank = Bank::new("retries", "declined").await;
    bank.submit(Job::new::<retries>(&"paid".to_owned())).await;
    assert_eq!(bank.run().await, (2, 1));

    execute(&bank.database, "UPDATE {dead_letters} SET failure_job = NULL").await;
    let plan = replays::request(&bank.database.pool, &Selection::default()).await.unwrap();
    assert_eq!((plan.letters, plan.undecided), (vec![], vec![1]));
    let declines = Selection { reason: Some("rejected".into()), ..Selection::default() };
    assert_eq!(replays::request(&bank.database.pool, &declines).await.unwrap().letters, [1]);
    // As after a restore, the job fails again, and its failure job has the same id.
    assert_eq!(bank.run().await, (3, 1));
}

#[tokio::test]
async fn each_database_has_its_own_keys_and_a_confirmation_needs_its_commit() {
    let banks = [Bank::new("parks", "timeout").await, Bank::new("parks", "timeout").await];
    let mut keys = Vec::new();
    for bank in &banks {
        bank.run().await;
        keys.push(bank.provider.0.lock().unwrap().concat());
    }
    assert!(keys[0] != keys[1] && keys[0].ends_with(":parks:a"), "{keys:?}");
    let mut transaction = banks[0].database.pool.begin().await.unwrap();
    assert!(!confirm_call(&mut transaction, &keys[1]).await.unwrap());
    assert!(confirm_call(&mut transaction, &keys[0]).await.unwrap());
    transaction.rollback().await.unwrap();
    assert_eq!(number(&banks[0].database, "SELECT count(*) FROM {leases} WHERE confirmed").await, 0);
}

macro_rules! orders {
    ($($name:ident = $consumer:literal;)*) => {$(
        #[idempotent(consumer = $consumer, key = json("/order"), effect = lease("30 seconds"), on_unknown = park)]
        async fn $name(State(provider): State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
            tokio::task::yield_now().await;
            transfer("timeout", &provider, fx)
        }
    )*};
}

orders! { old_name = "old"; new_name = "new"; }

#[tokio::test]
async fn a_dropped_call_is_not_repeated_under_a_new_name() {
    for (is_merged, verdict) in [(true, Some(Verdict::Acted)), (false, Some(Verdict::Acted)), (false, None)] {
        let bank = Bank { database: new_database().await, provider: Provider::default(), consumer: "old" };
        let (pool, order) = (&bank.database.pool, serde_json::json!({ "order": 7 }));
        let worker = || Worker::builder(pool.clone()).state(bank.provider.clone());
        register::<old_name>(pool).await.unwrap();
        bank.submit(Job::untyped("old", &order)).await;
        run_with_retries(&worker().consume_enqueued::<old_name>()).expect_parked(1).await.unwrap();
        bank.drop(verdict).await.unwrap();

        if is_merged {
            register::<new_name>(pool).await.unwrap();
            let all = consumers::list(pool).await.unwrap();
            let named = ["old", "new"].map(|name| all.iter().find(|consumer| consumer.name == name).unwrap());
            consumers::merge::merge(pool, named, true).await.unwrap();
        } else {
            consumers::rename(pool, "old", "new").await.unwrap();
            register::<new_name>(pool).await.unwrap();
        }
        bank.submit(Job::untyped("new", &order)).await;
        let worker = worker().consume_enqueued::<new_name>();
        run_with_retries(&worker).expect_parked(verdict.is_none().into()).await.unwrap();
        let calls = bank.provider.0.lock().unwrap().clone();
        assert_eq!(calls.len(), 1, "{is_merged}, {verdict:?}");
        assert_eq!(
            confirm_call(&mut *pool.acquire().await.unwrap(), &calls[0]).await.unwrap(),
            verdict.is_none()
        );
    }
}
