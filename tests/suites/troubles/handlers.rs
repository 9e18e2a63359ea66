//! One purchase handler of each kind. `shop.sql` has their tables and their provider.

use handstamp::{BoxError, Effects, EventId, Inbox, Job, State, WorkerBuilder};
use handstamp::{ResubmissionRefused, idempotent, not_sent, reject};
use sqlx::{PgPool, Postgres};

use crate::shop::{Kind, Source};

const INSERT: &str = "INSERT INTO purchases (id) VALUES ($1)";

/// It has its own connections, so no rollback undoes a call.
#[derive(Clone)]
pub struct Provider(pub PgPool);

impl Provider {
    async fn call(&self, id: &str) -> Result<(), BoxError> {
        self.request("SELECT provider.call($1)", id).await.map(drop)
    }

    async fn request(&self, sql: &'static str, id: &str) -> Result<bool, BoxError> {
        let answer: String = sqlx::query_scalar(sql).bind(id).fetch_one(&self.0).await?;
        match &*answer {
            "done" => Ok(true),
            "not found" => Ok(false),
            "lost" => Err("the provider did not answer".into()),
            "declined" => Err(reject("the provider declined").into()),
            _ => Err(not_sent(answer).into()),
        }
    }
}

/// The purchase `with-ID` submits the mail `ID`.
fn mail_for(purchase: &str) -> Option<Job> {
    Some(job("mails", purchase.strip_prefix("with-")?))
}

pub fn job(consumer: &str, id: &str) -> Job {
    Job::untyped(consumer, &()).id(id)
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
pub async fn mail(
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
                let error = inbox.submit(job).await.expect_err("the mail has ended");
                assert!(ResubmissionRefused::of(&error).is_some(), "{error}");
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
            Kind::Connection => $worker.$consume::<connection>($($topic)?),
            Kind::Effects => $worker.$consume::<effects>($($topic)?),
            Kind::Retry => $worker.$consume::<retry>($($topic)?),
            Kind::Park => $worker.$consume::<park>($($topic)?),
            Kind::Check => $worker.$consume::<check>($($topic)?),
        }
    }};
}

pub type Builder = WorkerBuilder<Postgres, Provider>;

/// Adds the handler with the default attempts and retries.
pub fn with_defaults(worker: Builder, source: Source, kind: Kind, topic: &str) -> Builder {
    match source {
        Source::Job => add_handler!(worker.consume_enqueued(), kind, [workers = 8]),
        Source::Kafka => add_handler!(worker.consume(topic), kind, []),
        Source::Stored => add_handler!(worker.consume(topic), kind, [mode = stored, workers = 8]),
    }
}

/// Adds the handler with three attempts, and no later retries.
pub fn with_three_attempts(worker: Builder, source: Source, kind: Kind, topic: &str) -> Builder {
    match source {
        Source::Job => {
            add_handler!(worker.consume_enqueued(), kind, [attempts = 3, retry_for = off, breaker = off])
        }
        Source::Kafka => {
            add_handler!(worker.consume(topic), kind, [attempts = 3, retry_for = off, breaker = off])
        }
        Source::Stored => add_handler!(
            worker.consume(topic),
            kind,
            [mode = stored, attempts = 3, retry_for = off, breaker = off]
        ),
    }
}
