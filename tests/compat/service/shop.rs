//! One purchase handler of each kind, for the comparison of outcomes. `harness/outcomes/shop.sql` has their tables and
//! their provider.

use std::time::Duration;

use handstamp::{BoxError, Effects, EventId, Inbox, Job, Kafka, State, Worker, WorkerBuilder};
use handstamp::{idempotent, may_have_acted, reject};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};

const INSERT: &str = "INSERT INTO purchases (id) VALUES ($1)";

/// It has its own connections, so no rollback undoes a call.
#[derive(Clone)]
struct Provider(PgPool);

impl Provider {
    async fn call(&self, id: &str) -> Result<(), BoxError> {
        self.request("SELECT provider.call($1)", id).await.map(drop)
    }

    async fn request(&self, sql: &'static str, id: &str) -> Result<bool, BoxError> {
        let answer: String = sqlx::query_scalar(sql).bind(id).fetch_one(&self.0).await?;
        match &*answer {
            "done" => Ok(true),
            "not found" => Ok(false),
            "lost" => Err(may_have_acted("the provider did not answer").into()),
            "declined" => Err(reject("the provider declined").into()),
            _ => Err(answer.into()),
        }
    }
}

/// The purchase `with-ID` submits the mail `ID`.
fn mail_for(purchase: &str) -> Option<Job> {
    Some(crate::submit::job("mails", purchase.strip_prefix("with-")?))
}

fn record(id: &str, fx: &mut Effects) {
    fx.execute(INSERT, (id.to_owned(),));
    if let Some(job) = mail_for(id) {
        fx.submit(job);
    }
}

async fn was_charged(
    EventId(id): EventId,
    State(provider): State<Provider>,
    fx: &mut Effects,
) -> Result<bool, BoxError> {
    let was_charged = provider.request("SELECT provider.find($1)", &id).await?;
    if was_charged {
        record(&id, fx);
    }
    Ok(was_charged)
}

#[idempotent(consumer = "mails", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park)]
async fn mail(
    EventId(id): EventId,
    State(provider): State<Provider>,
    _: &mut Effects,
) -> Result<(), BoxError> {
    provider.call(&id).await
}

macro_rules! leased_handler {
    ($name:ident, $($options:tt)*) => {
        #[idempotent(consumer = "purchases", key = header("event_id"), $($options)*)]
        async fn $name(EventId(id): EventId, State(provider): State<Provider>, fx: &mut Effects) -> Result<(), BoxError> {
            provider.call(&id).await?;
            record(&id, fx);
            Ok(())
        }
    };
}

/// Adds the handler of this kind to the worker, with these options.
macro_rules! add_handler {
    ($worker:ident.$consume:ident($($topic:ident)?), $kind:ident, [$($options:tt)*]) => {{
        #[idempotent(consumer = "purchases", key = header("event_id"), $($options)*)]
        async fn connection(
            EventId(id): EventId,
            State(provider): State<Provider>,
            inbox: &mut Inbox<Postgres>,
        ) -> Result<(), BoxError> {
            provider.call(&id).await?;
            sqlx::query(INSERT).bind(&*id).execute(&mut **inbox).await?;
            if let Some(job) = mail_for(&id) {
                inbox.submit(job).await?;
            }
            Ok(())
        }

        #[idempotent(consumer = "purchases", key = header("event_id"), $($options)*)]
        fn effects(EventId(id): EventId, fx: &mut Effects) -> Result<(), BoxError> {
            record(&id, fx);
            Ok(())
        }

        leased_handler!(retry, effect = lease("60 seconds"), on_unknown = retry, $($options)*);
        leased_handler!(park, effect = lease("60 seconds"), on_unknown = park, $($options)*);
        // A check waits for the lease to expire.
        leased_handler!(check, effect = lease("10 seconds"), check = was_charged, $($options)*);

        match $kind {
            "connection" => $worker.$consume::<connection>($($topic)?),
            "effects" => $worker.$consume::<effects>($($topic)?),
            "retry" => $worker.$consume::<retry>($($topic)?),
            "park" => $worker.$consume::<park>($($topic)?),
            "check" => $worker.$consume::<check>($($topic)?),
            _ => return Err(format!("unknown kind `{}`", $kind).into()),
        }
    }};
}

type Builder = WorkerBuilder<Postgres, Provider>;

fn add_purchases(mut worker: Builder, arguments: &[&str]) -> Result<Builder, BoxError> {
    if let [_, _, _, topic] = *arguments {
        worker = worker.kafka(Kafka::from_env()?).group(topic);
    }
    Ok(match *arguments {
        [kind, "default", "job"] => add_handler!(worker.consume_enqueued(), kind, [workers = 8]),
        [kind, "3", "job"] => add_handler!(worker.consume_enqueued(), kind, [attempts = 3]),
        [kind, "default", "kafka", topic] => add_handler!(worker.consume(topic), kind, []),
        [kind, "3", "kafka", topic] => add_handler!(worker.consume(topic), kind, [attempts = 3]),
        [kind, "default", "stored", topic] => {
            add_handler!(worker.consume(topic), kind, [mode = stored, workers = 8])
        }
        [kind, "3", "stored", topic] => {
            add_handler!(worker.consume(topic), kind, [mode = stored, attempts = 3])
        }
        _ => return Err(format!("unknown handler {arguments:?}").into()),
    })
}

pub async fn run_worker(url: &str, arguments: &[&str]) -> Result<(), BoxError> {
    // Without a lease, each of the `workers` needs a connection.
    let connections = if matches!(arguments, ["connection" | "effects", ..]) { 14 } else { 6 };
    let pool = PgPoolOptions::new().max_connections(connections).connect(url).await?;
    let provider = Provider(PgPoolOptions::new().max_connections(2).connect_lazy(url)?);
    let worker = Worker::builder(pool.clone()).state(provider).grace_period(Duration::from_mins(1));
    let worker = add_purchases(worker.consume_enqueued::<mail>(), arguments)?;
    Box::pin(crate::serve(&pool, worker, axum::Router::new)).await
}
