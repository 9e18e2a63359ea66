//! Every released option, key form and handler signature of `#[idempotent]`, and `consumers!`.
#![allow(clippy::unused_async, clippy::unnecessary_wraps, reason = "the attribute requires these signatures")]

use handstamp::{
    BoxError, Caller, CloudEvent, EventId, Headers, Inbox, Job, Json, Key, KeyError, Message, MessageKey,
    Next, PathParams, Payload, Period, Position, Reply, State, Text, idempotent,
};

use crate::traits::Custom;

#[cfg(feature = "postgres")]
type Db = sqlx::Postgres;
#[cfg(not(feature = "postgres"))]
type Db = sqlx::Sqlite;

/// Declares one handler for each list of options, all with the same signature.
macro_rules! handlers {
    ($arguments:tt: $([$($options:tt)*])*) => {$(
        const _: () = {
            #[idempotent(consumer = "Any.name_0-9", $($options)*)]
            async fn handler $arguments -> Result<(), BoxError> {
                Ok(())
            }
        };
    )*};
}

fn read_key(_: &Message) -> Result<Key, KeyError> {
    Key::text("key")
}

fn is_wanted(_: &Message) -> bool {
    true
}

async fn hook(_: &Message, mut next: Next<'_, Db>) -> Result<(), BoxError> {
    Ok(next.run().await?)
}

async fn hook_with_state(_: &Message, mut next: Next<'_, Db>, _: State<String>) -> Result<(), BoxError> {
    Ok(next.run().await?)
}

mod reexport {
    pub use handstamp as renamed;
}

handlers! { (_: &mut Inbox<Db>):
    [key = header("id")]
    [key = http_header("X-Id")]
    [key = json("/id")]
    [key = json("/id", "/line")]
    [key = message_key]
    [key = cloudevents]
    [key = content_hash]
    [key = content_hash(ignore = ["/trace_id", "/sent_at"])]
    [key = position]
    [key = uuid(header("id"))]
    [key = uuid(http_header("X-Id"))]
    [key = uuid(json("/id"))]
    [key = uuid(message_key)]
    [key = uuid(with(read_key))]
    [key = unquoted(header("id"))]
    [key = unquoted(message_key)]
    [key = (header("tenant"), json("/id"), shopify)]
    [key = with(read_key)]
    [key = stripe]
    [key = stripe_object]
    [key = shopify]
    [key = github]

    [key = message_key, when = header("type") == "a" || http_header("X-Type") != "b"]
    [key = message_key, when = json("/type") == "a" && !(json("/count") == 5 || json("/live") == true)]
    [key = message_key, when = with(is_wanted)]

    [key = message_key, retention = "14 days", on_late = park, event_time = header("time")]
    [key = message_key, retention = "48 hours", on_late = skip, event_time = json("/time")]
    [key = message_key, retention = "1 day", on_late = apply, event_time = http_header("X-Time")]
    [key = message_key, redelivered_by = [kafka, stripe, shopify, github, sqs, sqs_fifo, pubsub]]
    [key = message_key, redelivered_by = [kafka("30 days"), stripe("3 days")]]

    [key = message_key, newer(json("/version"), per = json("/id"), equal = apply)]
    [key = message_key, newer(header("version"), per = header("id"), equal = skip)]
    [key = message_key, newer(json("/version"), per = json("/id"), equal = park)]
    [key = message_key, sequence(json("/version"), per = json("/id"))]
    [key = message_key, sequence(json("/version"), per = json("/id"), first = 0, gaps = park)]
    [key = message_key, sequence(json("/version"), per = json("/id"), gaps = buffer)]

    [key = message_key, mode = stored]
    [key = message_key, mode = stored, workers = 2]
    [key = message_key, mode = upsert("the row is replaced")]
    [key = message_key, order = partition, batch = 1, timeout = "500 ms"]
    [key = message_key, order = key, batch = 10_000, timeout = "30 seconds"]
    [key = message_key, order = none, park_limit = off, timeout = "2 minutes"]
    [key = message_key, on_failure = park, attempts = 1, park_limit = 10, on_collision = park]
    [key = message_key, on_failure = block, on_collision = skip]
    [key = message_key, on_failure = stop, on_collision = off]
    [key = message_key, start_at = earliest, on_stuck = wait, on_tombstone = skip, on_out_of_range = stop]
    [key = message_key, start_at = latest, on_stuck = park, on_tombstone = park, on_out_of_range = earliest]
    [key = message_key, crate = reexport::renamed]
}

// Since 0.1.1.
handlers! { (_: Json<u8>, _: &mut Inbox<Db>):
    [key = message_id]
    [key = uuid(message_id)]
    [key = (header("tenant"), message_id)]

    [key = json("/id"), format = connect]
    [key = json("/id"), format = json_string]
    [key = json("/id"), format = connect(json_string)]

    [key = message_key, isolation = read_committed]
    [key = message_key, isolation = repeatable_read]
    [key = message_key, isolation = serializable]
}

// Since 0.1.2.
handlers! { (_: MessageKey<u8>, _: Json<u8>, _: &mut sqlx::Transaction<'_, Db>):
    [key = debezium]
    [key = debezium, format = connect, retention = "14d"]
    [key = message_key("/id")]
    [key = message_key("/shop", "/id")]
    [key = uuid(message_key(""))]

    [key = message_key, retry_for = off]
    [key = message_key, retry_for = "1 second"]
    [key = message_key, retry_for = "3 days", attempts = 1, order = key]
    [key = message_key, volatile = ["/sent_at", "/trace/id"]]
    [key = message_key, around = hook]
}

// Since 0.1.3.
handlers! { (_: &mut Inbox<Db>):
    [key = message_key, around = hook_with_state(State<String>)]
    [key = message_key, forward = ["tenant", "region"]]
    [key = header("event_id"), workers = 4]
}

#[idempotent(consumer = "request", key = idempotency_key)]
async fn request(_: Caller, _: PathParams, _: Json<u8>, _: &mut Inbox<Db>) -> sqlx::Result<Reply> {
    Ok(Reply::new(200))
}

#[idempotent(consumer = "request-with-options", key = idempotency_key, retention = "7 days", timeout = "5 seconds",
    isolation = serializable, volatile = ["/sent_at"], forward = ["tenant"], around = hook)]
async fn request_with_state(_: State<String>, _: &mut Inbox<Db>) -> Result<Reply, BoxError> {
    Err(handstamp::postpone(std::time::Duration::ZERO).into())
}

fn respond_is_send(pool: sqlx::Pool<Db>, incoming: handstamp::Request) -> impl Send {
    async move {
        let first = handstamp::respond::<request>(&pool, incoming.clone()).await;
        [first, handstamp::respond_with_state::<request_with_state>(&pool, &String::new(), incoming).await]
    }
}

fn pruning_worker_is_send(pool: sqlx::Pool<Db>) -> impl Send {
    handstamp::Worker::builder(pool)
        .state(String::new())
        .prune::<request>()
        .prune::<request_with_state>()
        .run()
}

#[cfg(feature = "http")]
fn endpoints(pool: &sqlx::Pool<Db>) -> axum::Router {
    let with_state = handstamp::endpoint_with_state::<request_with_state>(pool, &String::new(), |_| None);
    let without_state = handstamp::endpoint::<request>(pool, |_| None);
    axum::Router::new().route("/", axum::routing::post(with_state).put(without_state))
}

#[idempotent(consumer = "without-payload", key = header("event_id"))]
async fn without_payload(_: &mut Inbox<Db>) -> sqlx::Result<()> {
    Ok(())
}

fn typed_jobs() -> [Job; 3] {
    [Job::new::<single>(&1_u8), Job::new::<bulk>(&1_u8), Job::new::<without_payload>(&())]
}

// Since 0.1.4.
handlers! { (_: &mut Inbox<Db>): [key = header("event_id"), schedule = every("1 second")] }
handlers! { (_: Period, _: &mut Inbox<Db>): [key = header("event_id"), schedule = every("5 minutes")] }

#[cfg(feature = "cron")]
handlers! { (_: Period, _: &mut Inbox<Db>):
    [key = header("event_id"), schedule = cron("30 2 * * MON-FRI", "Europe/Berlin")]
    [key = header("event_id"), schedule = cron("*/15 0,12 1-7 * *", "UTC")]
}

// Since 0.1.5.
handlers! { (_: &mut Inbox<Db>): [key = header("event_id"), schedule = every("1 minute").without_overlap()] }

#[cfg(feature = "cron")]
handlers! { (_: &mut Inbox<Db>): [key = header("event_id"), schedule = cron("0 2 * * *", "UTC").without_overlap()] }

// Since 0.1.6.
handlers! { (_: &mut Inbox<Db>): [key = job_id] [key = job_id, on_dead = failure_handler] }

#[idempotent(consumer = "failures", key = job_id)]
async fn failure_handler(_: handstamp::JobFailure, _: &mut Inbox<Db>) -> Result<(), BoxError> {
    std::future::ready(Ok(())).await
}

/// Since 0.1.4, a request's handler can return axum's responses, with each kind of error.
#[cfg(feature = "http")]
mod responses {
    use std::fmt;

    use axum::http::{Method, StatusCode};
    use axum::response::{IntoResponse, Response};
    use handstamp::{Endpoint, Inbox, Json, Scope, idempotent};

    use super::Db;

    #[derive(Debug)]
    struct SoldOut;

    impl fmt::Display for SoldOut {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("sold out")
        }
    }

    impl std::error::Error for SoldOut {}

    impl IntoResponse for SoldOut {
        fn into_response(self) -> Response {
            StatusCode::CONFLICT.into_response()
        }
    }

    #[idempotent(consumer = "error", key = idempotency_key)]
    async fn with_error(_: &mut Inbox<Db>) -> sqlx::Result<Response> {
        Ok(StatusCode::OK.into_response())
    }

    #[idempotent(consumer = "response", key = idempotency_key)]
    async fn with_response(_: &mut Inbox<Db>) -> Result<String, StatusCode> {
        Err(StatusCode::NOT_FOUND)
    }

    #[idempotent(consumer = "both", key = idempotency_key)]
    async fn with_both(_: &mut Inbox<Db>) -> Result<(StatusCode, Json<u8>), SoldOut> {
        Err(SoldOut)
    }

    fn scope_from_extractor(pool: &sqlx::Pool<Db>) -> axum::Router {
        let endpoint = Endpoint::new::<with_both>(pool, &(), |_: Method| Some(Scope::new("caller")));
        axum::Router::new().route("/", axum::routing::post(endpoint))
    }
}

#[cfg(feature = "sea-orm")]
handlers! { (_: &handstamp::SeaOrmConnection<'_, Db>): [key = position] }

#[cfg(all(feature = "sea-orm", feature = "sqlite"))]
fn has_savepoints(db: handstamp::SeaOrmConnection<'_, sqlx::Sqlite>) -> impl sea_orm::TransactionTrait {
    db
}

#[cfg(feature = "protobuf")]
handlers! { (_: handstamp::Protobuf<String>, _: &mut Inbox<Db>):
    [key = message_key, format = protobuf]
    [key = message_key, format = protobuf(index = [1, 0])]
}

#[cfg(feature = "avro")]
static REGISTRY: std::sync::LazyLock<handstamp::SchemaRegistry> =
    std::sync::LazyLock::new(|| handstamp::SchemaRegistry::new("https://registry.example.com"));

#[cfg(feature = "avro")]
handlers! { (_: Json<u8>, _: &mut Inbox<Db>):
    [key = json("/id"), format = avro]
    [key = json("/id"), format = avro(tagged)]
    [key = json("/id"), format = avro(json_string)]
    [key = json("/id"), format = avro(registry = REGISTRY)]
    [key = json("/id"), format = avro(tagged, json_string, registry = REGISTRY)]
}

handlers! { (_: Payload, _: Text, _: Headers, _: EventId, _: Position, _: Message, _: &mut Inbox<Db>): [key = position] }
handlers! { (_: Option<Json<u8>>, _: Result<Json<u8>, BoxError>, _: &mut Inbox<Db>): [key = position] }
handlers! { (_: &mut Inbox<Db>, _: (CloudEvent<u8>, EventId), _: Custom): [key = position] }
#[cfg(feature = "protobuf")]
handlers! { (_: handstamp::Protobuf<String>, _: &mut Inbox<Db>): [key = position] }
#[cfg(feature = "sqlite")]
handlers! { (_: &mut sqlx::SqliteConnection): [key = position] }

#[idempotent(consumer = "single", key = message_key)]
async fn single(_: Json<u8>, _: State<String>, _: &mut Inbox<Db>) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "bulk", key = message_key)]
async fn bulk(_: Vec<Json<u8>>, _: Vec<EventId>, _: State<String>, _: &mut Inbox<Db>) -> sqlx::Result<()> {
    Ok(())
}

fn apply_is_send(pool: sqlx::Pool<Db>, message: Message) -> impl Send {
    async move { handstamp::apply_with_state::<single>(&pool, &String::new(), &message).await }
}

fn own_transaction_is_send(pool: sqlx::Pool<Db>, outbox: handstamp::Outbox, message: Message) -> impl Send {
    async move {
        let mut transaction = pool.begin().await?;
        outbox.publish(&mut transaction, handstamp::Record::to("topic")).await?;
        outbox.enqueue(&mut transaction, "bulk", &1).await?;
        let state = String::new();
        Ok::<_, BoxError>(
            handstamp::apply_in_with_state::<single>(&pool, transaction, &state, &message).await?,
        )
    }
}

fn worker_with_server_is_send(pool: sqlx::Pool<Db>) -> impl Send {
    handstamp::Worker::builder(pool).run_with(|shutdown| async {
        shutdown.await;
        std::io::Result::Ok(())
    })
}

#[cfg(feature = "kafka")]
fn worker_is_send(pool: sqlx::Pool<Db>) -> impl Send {
    let consumers = handstamp::consumers![single => "a", bulk => ["a", "b"]];
    handstamp::Worker::builder(pool).state(String::new()).consumers(consumers).run()
}

fn queue_worker_is_send(pool: sqlx::Pool<Db>) -> impl Send {
    let worker = handstamp::Worker::builder(pool).state(String::new());
    worker.consume_from::<single>(Custom).consume_enqueued::<bulk>().publish_to("sink", Custom).run()
}

#[cfg(feature = "postgres")]
mod postgres {
    use handstamp::{BoxError, Effects, idempotent};

    async fn has_acted(_: &mut Effects) -> Result<bool, BoxError> {
        Ok(true)
    }

    handlers! { (_: &mut sqlx::PgConnection): [key = uuid(header("id")), inbox = by_day, retention = "14 days"] }
    handlers! { (_: &mut Effects):
        [key = message_key, effect = lease("1 second"), on_unknown = retry]
        [key = message_key, effect = lease("1 day"), on_unknown = retry]
        [key = message_key, effect = lease("60 seconds"), on_unknown = park, mode = stored]
        [key = message_key, effect = lease("60 seconds"), check = has_acted]
    }

    // Since 0.1.4.
    handlers! { (_: &mut Effects):
        [key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, rate_limit = "5 per second", workers = 20]
        [key = message_key, effect = lease("60 seconds"), on_unknown = park, rate_limit = "100 per 15 minutes", mode = stored]
        [key = message_key, effect = lease("60 seconds"), check = has_acted, rate_limit = "1 per day"]
    }

    #[idempotent(consumer = "write-only", key = message_key)]
    fn write_only(_: &mut Effects) -> Result<(), BoxError> {
        Ok(())
    }
}
