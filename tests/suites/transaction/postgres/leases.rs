//! External calls: one process at a time, no blind retries, and effects that commit with the message.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State as Provider;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json as Body, Router};
use handstamp::Disposition::{Applied, Duplicate, Parked, Stale};
use handstamp::{
    BoxError, Disposition, Effects, EventId, Failure, FailureKind, Message, Record, State, apply_with_state,
    confirm_call, idempotent, reject, stored_result,
};
use handstamp_inbox::apply::{Batch, Consumer, Origin};
use handstamp_inbox::calls::abandoned;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::transaction::Connections;
use sqlx::{PgPool, Postgres};
use tokio::sync::Semaphore;

use super::{effects, new_database};
use crate::database::{Database, WAIT_TIMEOUT};
use crate::messages::{message, run_alone};
use handstamp_inbox::outbox;

/// What a payment provider does with a charge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SinkBehaviour {
    #[default]
    Works,
    /// It refuses, and charges nothing.
    Refuses,
    /// It charges, and then the answer is lost.
    ActsAndFails,
    /// It charges, and answers once it is told to.
    Slow,
}

/// A payment provider on a port of its own, which knows idempotency keys.
#[derive(Clone)]
struct Payments {
    /// How often each idempotency key was charged, and how often it was asked for.
    charges: Arc<Mutex<BTreeMap<String, (usize, usize)>>>,
    behaviour: Arc<Mutex<SinkBehaviour>>,
    entered: Arc<Semaphore>,
    go: Arc<Semaphore>,
}

impl Payments {
    fn new() -> Self {
        Self {
            charges: Arc::default(),
            behaviour: Arc::default(),
            entered: Semaphore::new(0).into(),
            go: Semaphore::new(0).into(),
        }
    }

    fn is(&self, behaviour: SinkBehaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    /// How often this event was charged, and asked for.
    fn charged(&self, event: &str) -> (usize, usize) {
        let key = self.key(event);
        self.charges.lock().unwrap().get(&key).copied().unwrap_or_default()
    }

    /// Returns the only idempotency key that this event was asked for with, or an empty text.
    fn key(&self, event: &str) -> String {
        let (charges, end) = (self.charges.lock().unwrap(), format!(":charges:{event}"));
        charges.keys().filter(|key| key.ends_with(&end)).cloned().collect()
    }

    async fn serve(&self) -> Client {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = Router::new().route("/charges", post(charge)).route("/found", post(found));
        let app = routes.with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, app).await });
        Client(address)
    }
}

async fn charge(Provider(payments): Provider<Payments>, Body(key): Body<String>) -> StatusCode {
    let behaviour = *payments.behaviour.lock().unwrap();
    {
        let mut charges = payments.charges.lock().unwrap();
        let (acted, asked) = charges.entry(key).or_default();
        *asked += 1;
        if behaviour != SinkBehaviour::Refuses {
            *acted = 1;
        }
    }
    match behaviour {
        SinkBehaviour::Works => StatusCode::OK,
        SinkBehaviour::Refuses => StatusCode::PAYMENT_REQUIRED,
        SinkBehaviour::ActsAndFails => StatusCode::GATEWAY_TIMEOUT,
        SinkBehaviour::Slow => {
            payments.entered.add_permits(1);
            payments.go.acquire().await.unwrap().forget();
            StatusCode::OK
        }
    }
}

/// Whether a key was charged.
async fn found(Provider(payments): Provider<Payments>, Body(key): Body<String>) -> StatusCode {
    let was_charged = payments.charges.lock().unwrap().get(&key).is_some_and(|(acted, _)| *acted > 0);
    match *payments.behaviour.lock().unwrap() {
        SinkBehaviour::Refuses => StatusCode::SERVICE_UNAVAILABLE,
        _ if was_charged => StatusCode::OK,
        _ => StatusCode::NOT_FOUND,
    }
}

#[derive(Clone, Copy)]
struct Client(std::net::SocketAddr);

impl Client {
    async fn charge(self, key: &str) -> Result<u16, BoxError> {
        self.post("/charges", key).await
    }

    /// One request of HTTP 1.1; the status.
    async fn post(self, path: &str, key: &str) -> Result<u16, BoxError> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let mut stream = tokio::net::TcpStream::connect(self.0).await?;
        let body = serde_json::to_string(key)?;
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: payments\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
             connection: close\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer.split(' ').nth(1).ok_or("no status")?.parse()?)
    }
}

macro_rules! charges {
    ($name:ident, $on_unknown:ident) => {
        #[idempotent(consumer = "charges", key = header("event_id"), effect = lease("2 seconds"), on_unknown = $on_unknown)]
        async fn $name(EventId(id): EventId, State(client): State<Client>, fx: &mut Effects) -> Result<(), BoxError> {
            if id == "never" {
                return Err(reject("it can never be charged").into());
            }
            let again = if fx.call().may_have_acted { " again" } else { "" };
            match client.charge(&fx.call().idempotency_key).await? {
                200 => {}
                504 => return Err("no answer in time".into()),
                status => return Err(handstamp::not_sent(format!("refused with {status}")).into()),
            }
            fx.execute("INSERT INTO effect (event) VALUES ($1)", (format!("{id}{again}"),));
            Ok(())
        }
    };
}

charges!(retries, retry);
charges!(parks, park);

/// Never asks for a charge that it may have made.
#[idempotent(consumer = "charges", key = header("event_id"), effect = lease("2 seconds"), check = was_charged)]
async fn looks_up(
    EventId(id): EventId,
    State(client): State<Client>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    assert!(!fx.call().may_have_acted, "it was found out");
    match client.charge(&fx.call().idempotency_key).await? {
        200 => {}
        status => return Err(format!("status {status}").into()),
    }
    fx.execute("INSERT INTO effect (event) VALUES ($1)", (format!("{id} charged"),));
    fx.store_result(&"charged")?;
    fx.publish(Record::to("paid").key(id));
    Ok(())
}

async fn was_charged(
    EventId(id): EventId,
    State(client): State<Client>,
    fx: &mut Effects,
) -> Result<bool, BoxError> {
    fx.execute("INSERT INTO effect (event) VALUES ($1)", (format!("{id} found"),));
    fx.store_result(&"found")?;
    match client.post("/found", &fx.call().idempotency_key).await? {
        200 => Ok(true),
        404 => Ok(false),
        status => Err(format!("no answer: {status}").into()),
    }
}

#[idempotent(
    consumer = "quotes", key = header("event_id"), newer(header("version"), per = header("product"), equal = apply),
    effect = lease("2 seconds"), on_unknown = retry
)]
async fn quotes(State(client): State<Client>, fx: &mut Effects) -> Result<(), BoxError> {
    client.charge(&fx.call().idempotency_key).await.map(drop)
}

async fn fixture() -> (Database<Postgres>, Payments, Client) {
    let payments = Payments::new();
    let client = payments.serve().await;
    (new_database().await, payments, client)
}

async fn retry(pool: &PgPool, client: Client, event: &str) -> Result<Disposition, Failure> {
    apply_with_state::<retries>(pool, &client, &message(event)).await
}

/// A process that calls and is never heard of again.
async fn die(pool: &PgPool, payments: &Payments, client: Client, event: &'static str) {
    payments.is(SinkBehaviour::Slow);
    let pool = pool.clone();
    let call = tokio::spawn(async move { retry(&pool, client, event).await });
    payments.entered.acquire().await.unwrap().forget();
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    payments.is(SinkBehaviour::Works);
}

#[tokio::test]
async fn a_call_runs_once_and_its_effects_commit_with_the_message() {
    let (database, payments, client) = fixture().await;
    for expected in [Applied, Duplicate, Duplicate] {
        assert_eq!(retry(&database.pool, client, "a").await.unwrap(), expected);
    }
    assert_eq!(payments.charged("a"), (1, 1));
    assert_eq!(effects(&database).await, ["a"]);
    assert_eq!(leases(&database).await, 0);
}

async fn dead_letters_of(database: &Database<Postgres>) -> usize {
    dead_letters::list(&database.pool, None, false, 9).await.unwrap().len()
}

async fn leases(database: &Database<Postgres>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM handstamp.leases").fetch_one(&database.pool).await.unwrap()
}

#[tokio::test]
async fn c29_a_crashed_call_is_retried_with_its_key_after_the_lease() {
    let (database, payments, client) = fixture().await;
    die(&database.pool, &payments, client, "a").await;
    let waits = retry(&database.pool, client, "a").await.unwrap_err();
    assert_eq!(waits.kind(), FailureKind::Cancelled, "{waits}");
    assert!(waits.to_string().contains(":charges:a`"), "{waits}");
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    assert_eq!(retry(&database.pool, client, "a").await.unwrap(), Applied);
    assert_eq!(payments.charged("a"), (1, 2), "the provider knows the key");
    assert_eq!(effects(&database).await, ["a again"]);
}

#[tokio::test]
async fn c29_an_unknown_outcome_without_a_key_needs_an_operator() {
    let (database, payments, client) = fixture().await;
    die(&database.pool, &payments, client, "a").await;
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    let parked = apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap();
    assert_eq!((parked, payments.charged("a")), (Parked, (1, 1)));
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    let [letter] = &letters[..] else { panic!("{letters:?}") };
    assert!(letter.reason == "unknown" && letter.error.contains(":charges:a`"), "{letter:?}");
    let consumer = Consumer::of::<parks>(&client);
    let replay = Batch { origin: Origin::replay(letter.id), ..Batch::direct() };
    let (connections, message) = (Connections::of(&database.pool), letter.message());
    let run = || run_alone(&consumer, &connections, &message, &replay, std::future::pending());
    let unasked = run().await.unwrap_err();
    assert_eq!((unasked.kind(), payments.charged("a")), (FailureKind::Rejected, (1, 1)), "{unasked}");
    // An operator who has found out that nothing was charged has it called; all of a consumer would leave it out.
    let consumer = Selection { consumer: Some(letter.consumer.clone()), ..Selection::default() };
    let plan = replays::request(&database.pool, &consumer).await.unwrap();
    assert_eq!((plan.letters, plan.undecided), (vec![], vec![letter.id]));
    let unknown = Selection { reason: Some("unknown".into()), ..consumer };
    replays::request(&database.pool, &unknown).await.unwrap();
    assert_eq!(run().await.unwrap(), Applied);
    assert_eq!(effects(&database).await, ["a again"]);
    assert_eq!(dead_letters_of(&database).await, 0);
}

/// The last try that was allowed has called, and its answer was lost: the letter says `failed`.
#[tokio::test]
async fn c29_bulk_replays_and_drops_leave_unresolved_calls_alone() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::ActsAndFails);
    let first = apply_with_state::<parks>(&database.pool, &client, &message("a")).await;
    first.unwrap_err();
    assert_eq!(apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap(), Parked);
    sqlx::query("UPDATE handstamp.dead_letters SET reason = 'failed'").execute(&database.pool).await.unwrap();
    let letter = dead_letters::list(&database.pool, None, false, 9).await.unwrap().remove(0);
    let consumer = Consumer::of::<parks>(&client);
    let replay = Batch { origin: Origin::replay(letter.id), ..Batch::direct() };
    let (connections, message) = (Connections::of(&database.pool), letter.message());
    let run = || run_alone(&consumer, &connections, &message, &replay, std::future::pending());

    let all = Selection { consumer: Some(letter.consumer.clone()), ..Selection::default() };
    assert_eq!(replays::request(&database.pool, &all).await.unwrap().letters, [letter.id]);
    let undecided = run().await.unwrap_err();
    assert_eq!((undecided.kind(), payments.charged("a")), (FailureKind::Rejected, (1, 1)), "{undecided}");

    payments.is(SinkBehaviour::Slow);
    let named = Selection { letters: vec![letter.id], ..Selection::default() };
    replays::request(&database.pool, &named).await.unwrap();
    let drop_concurrently = async {
        payments.entered.acquire().await.unwrap().forget();
        let dropped = replays::drop_letters(&database.pool, &named).await;
        payments.go.add_permits(1);
        dropped
    };
    let (ran, dropped) = tokio::join!(run(), drop_concurrently);
    assert!(dropped.unwrap_err().to_string().contains("has an external call in progress"));
    assert_eq!((ran.unwrap(), dead_letters_of(&database).await), (Applied, 0));
}

#[tokio::test]
async fn a_dropped_call_is_not_repeated_for_a_resend() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::ActsAndFails);
    let event = message("a");
    let again = || apply_with_state::<parks>(&database.pool, &client, &event);
    again().await.unwrap_err();
    assert_eq!(again().await.unwrap(), Parked);
    let abandoned = || async { abandoned(&database.pool).await.unwrap().len() };
    assert_eq!(abandoned().await, 1);
    assert_eq!(replays::drop_letters(&database.pool, &Selection::default()).await.unwrap().ids.len(), 1);
    assert_eq!(abandoned().await, 0);
    assert_eq!((again().await.unwrap(), payments.charged("a")), (Parked, (1, 1)));
}

#[tokio::test]
async fn c29_a_slow_call_renews_its_lease() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let pool = database.pool.clone();
    let slow = tokio::spawn(async move { retry(&pool, client, "a").await });
    payments.entered.acquire().await.unwrap().forget();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let other = retry(&database.pool, client, "a").await.unwrap_err();
    assert_eq!(other.kind(), FailureKind::Cancelled, "{other}");
    payments.go.add_permits(1);
    assert_eq!(slow.await.unwrap().unwrap(), Applied);
    assert_eq!(payments.charged("a"), (1, 1));
}

#[tokio::test]
async fn a_call_that_a_newer_version_overtakes_leaves_nothing_open() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let version = |number: &str| {
        Message::builder().header("event_id", number).header("version", number).header("product", "a").build()
    };
    let (pool, old) = (database.pool.clone(), version("1"));
    let late = tokio::spawn(async move { apply_with_state::<quotes>(&pool, &client, &old).await });
    payments.entered.acquire().await.unwrap().forget();
    payments.is(SinkBehaviour::Works);
    let newer = apply_with_state::<quotes>(&database.pool, &client, &version("2")).await;
    assert_eq!(newer.unwrap(), Applied);
    payments.go.add_permits(1);
    assert_eq!((late.await.unwrap().unwrap(), leases(&database).await), (Stale, 0));
}

/// Others may reach the database, take the lease once it is over, and call as well.
#[tokio::test]
async fn c29_a_failed_renewal_cancels_the_call_before_a_takeover() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let pool = database.pool.clone();
    let cut_off = tokio::spawn(async move { retry(&pool, client, "a").await });
    payments.entered.acquire().await.unwrap().forget();
    sqlx::query("ALTER TABLE handstamp.leases RENAME TO elsewhere").execute(&database.pool).await.unwrap();
    let given_up = tokio::time::timeout(Duration::from_secs(4), cut_off).await.expect("its lease is over");
    let failure = given_up.unwrap().unwrap_err();
    assert!(failure.to_string().contains("another process may be making"), "{failure}");
}

#[tokio::test]
async fn c29_open_calls_prevent_renames_and_key_changes() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let pool = database.pool.clone();
    let call = tokio::spawn(async move { retry(&pool, client, "a").await });
    payments.entered.acquire().await.unwrap().forget();
    for refused in [
        consumers::rename(&database.pool, "charges", "payments").await,
        consumers::accept_key(&database.pool, "charges", "message_key").await,
    ] {
        let refusal = refused.unwrap_err();
        assert!(refusal.to_string().contains("Stop its workers and retry"), "{refusal}");
    }
    payments.go.add_permits(1);
    assert_eq!(call.await.unwrap().unwrap(), Applied);
    consumers::rename(&database.pool, "charges", "payments").await.unwrap();
}

#[tokio::test]
async fn c29_a_worker_that_lost_the_lease_writes_nothing() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let pool = database.pool.clone();
    let late = tokio::spawn(async move { retry(&pool, client, "a").await });
    payments.entered.acquire().await.unwrap().forget();
    // As if it had been stopped for longer than its lease, and another process had called since.
    sqlx::query("UPDATE handstamp.leases SET token = token + 1").execute(&database.pool).await.unwrap();
    payments.go.add_permits(1);
    let refused = late.await.unwrap().unwrap_err();
    assert_eq!(refused.kind(), FailureKind::Cancelled, "{refused}");
    assert_eq!(effects(&database).await, [] as [&str; 0]);
}

#[tokio::test]
async fn c29_a_failed_call_blocks_nothing() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Refuses);
    let refused = apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap_err();
    assert_eq!((refused.kind(), leases(&database).await), (FailureKind::Handler, 0), "{refused}");
    payments.is(SinkBehaviour::Works);
    assert_eq!(apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap(), Applied);
    assert_eq!((payments.charged("a"), effects(&database).await), ((1, 2), vec!["a".to_owned()]));
}

#[tokio::test]
async fn a_rejected_call_is_parked() {
    let (database, payments, client) = fixture().await;
    assert_eq!(retry(&database.pool, client, "never").await.unwrap(), Parked);
    assert_eq!(
        (payments.charged("never"), dead_letters_of(&database).await, leases(&database).await),
        ((0, 0), 1, 0)
    );
}

#[tokio::test]
async fn a_message_applied_after_its_check_causes_no_call() {
    let (database, payments, client) = fixture().await;
    retry(&database.pool, client, "first").await.unwrap();
    let calls = (0..8).map(|_| {
        let pool = database.pool.clone();
        tokio::spawn(async move {
            loop {
                match retry(&pool, client, "a").await {
                    Ok(disposition) => return disposition,
                    Err(waits) => assert_eq!(waits.kind(), FailureKind::Cancelled, "{waits}"),
                }
            }
        })
    });
    let calls: Vec<_> = calls.collect();
    for call in calls {
        call.await.unwrap();
    }
    assert_eq!(
        (payments.charged("a"), effects(&database).await),
        ((1, 1), vec!["first".to_owned(), "a".to_owned()])
    );
}

#[tokio::test]
async fn a_handler_can_report_an_unknown_outcome() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::ActsAndFails);
    let failed = apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap_err();
    assert_eq!(failed.kind(), FailureKind::Handler);
    payments.is(SinkBehaviour::Works);
    assert_eq!(apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap(), Parked);
    assert_eq!(payments.charged("a"), (1, 1));
}

#[tokio::test]
async fn a_confirmed_call_is_not_repeated() {
    let (database, payments, client) = fixture().await;
    die(&database.pool, &payments, client, "a").await;
    assert!(!confirm_call(&mut *database.pool.acquire().await.unwrap(), "charges:a").await.unwrap());
    assert!(confirm_call(&mut *database.pool.acquire().await.unwrap(), &payments.key("a")).await.unwrap());
    // The caller may still finish.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    for expected in [Applied, Duplicate] {
        assert_eq!(
            apply_with_state::<parks>(&database.pool, &client, &message("a")).await.unwrap(),
            expected
        );
    }
    assert_eq!((payments.charged("a"), leases(&database).await), ((1, 1), 0));
}

#[tokio::test]
async fn a_database_outage_after_a_call_is_waited_out() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::Slow);
    let pool = database.pool.clone();
    let call = tokio::spawn(async move { retry(&pool, client, "a").await });
    payments.entered.acquire().await.unwrap().forget();
    let rename = |from, to| sqlx::AssertSqlSafe(format!("ALTER TABLE handstamp.{from} RENAME TO {to}"));
    sqlx::query(rename("inbox", "elsewhere")).execute(&database.pool).await.unwrap();
    payments.go.add_permits(1);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!call.is_finished());
    sqlx::query(rename("elsewhere", "inbox")).execute(&database.pool).await.unwrap();
    let applied = tokio::time::timeout(WAIT_TIMEOUT, call).await.unwrap().unwrap().unwrap();
    assert_eq!((applied, payments.charged("a")), (Applied, (1, 1)));
}

#[tokio::test]
async fn c29_a_check_repeats_only_calls_that_did_not_happen() {
    let (database, payments, client) = fixture().await;
    let look_up = async |event| apply_with_state::<looks_up>(&database.pool, &client, &message(event)).await;
    let printed = async |event| {
        let result = stored_result::<looks_up, String>(&database.pool, &message(event)).await;
        result.unwrap()
    };
    payments.is(SinkBehaviour::ActsAndFails);
    look_up("a").await.unwrap_err();
    payments.is(SinkBehaviour::Refuses);
    look_up("b").await.unwrap_err();
    let waits = look_up("a").await.unwrap_err();
    assert_eq!(waits.kind(), FailureKind::Cancelled, "what is under way is not to be found yet: {waits}");
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    let unsure = look_up("a").await.unwrap_err();
    assert!(unsure.to_string().contains("no answer: 503"), "{unsure}");
    payments.is(SinkBehaviour::Works);
    for expected in [Applied, Duplicate] {
        assert_eq!((look_up("a").await.unwrap(), printed("a").await.as_deref()), (expected, Some("found")));
        assert_eq!((look_up("b").await.unwrap(), printed("b").await.as_deref()), (expected, Some("charged")));
    }
    assert_eq!((payments.charged("a"), payments.charged("b")), ((1, 1), (1, 2)));
    assert_eq!(effects(&database).await, ["a found", "b charged"]);
    assert_eq!((leases(&database).await, printed("c").await), (0, None));
    assert_eq!(outbox::depth(&database.pool).await.unwrap().events, 1, "one was charged, the other found");
}

#[tokio::test]
async fn an_unanswered_call_is_not_retried_once_the_provider_may_have_expired_its_key() {
    let (database, payments, client) = fixture().await;
    payments.is(SinkBehaviour::ActsAndFails);
    // The second call does not extend the life of the key.
    for _ in 0..2 {
        retry(&database.pool, client, "a").await.unwrap_err();
        let age = "UPDATE {leases} SET called_at = called_at - interval '12 h', first_called_at = first_called_at - interval '12 h'";
        super::execute(&database, age).await;
    }
    assert_eq!(retry(&database.pool, client, "a").await.unwrap(), Parked);
    assert_eq!(payments.charged("a"), (1, 2));
    assert_eq!(dead_letters::list(&database.pool, None, false, 9).await.unwrap()[0].reason, "unknown");
}

#[tokio::test]
async fn a_long_idempotency_key_is_hashed_and_can_be_confirmed() {
    let (database, payments, client) = fixture().await;
    let id = "x".repeat(300);
    payments.is(SinkBehaviour::ActsAndFails);
    retry(&database.pool, client, &id).await.unwrap_err();
    let (key, _) = payments.charges.lock().unwrap().pop_first().unwrap();
    assert!(key.len() <= 255, "{key}");
    assert!(confirm_call(&mut *database.pool.acquire().await.unwrap(), &key).await.unwrap());
    assert_eq!(retry(&database.pool, client, &id).await.unwrap(), Applied);
}
