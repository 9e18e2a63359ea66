//! Runs transactions one after another on one connection, without a broker.

use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use handstamp::{Disposition, Job, Message, Outbox, Position, Record};
use handstamp_flow::{Offset, OutOfOrderOffsets};
use handstamp_inbox::apply::{Batch, Consumer, Origin};
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_inbox::transaction::{Connections, Tracking};
use shipped::{OnCall, Work};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, PgConnection, PgPool, Postgres};
use uuid::Uuid;

use super::WARM_UP;
use crate::benchmarks::consumers::{Claims, Credit};
use crate::benchmarks::feed::{ACCOUNTS, deposit};

const TOPIC: &str = "deposits";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Client {
    /// An inbox, on a connection that it keeps.
    Handwritten,
    /// With `batch = 500`.
    Batched,
    /// The same with `order = key`.
    BatchedByKey,
    /// The same, ahead of an unfinished message of its partition.
    OutOfOrder,
    /// An inbox, on a connection from the pool.
    HandwrittenApply,
    Apply,
    /// A job with a key, through `Outbox`.
    Submit,
    SqlSubmit,
    /// An event with a key, through `Outbox`.
    Publish,
    SqlPublish,
    /// The same with one header.
    PublishHeader,
    SqlPublishHeader,
}

impl Client {
    pub fn is_baseline(self) -> bool {
        matches!(
            self,
            Self::Handwritten | Self::HandwrittenApply | Self::Submit | Self::Publish | Self::PublishHeader
        )
    }
}

#[derive(Debug, Args)]
pub struct Arguments {
    client: Client,
    /// The messages in each transaction.
    messages: i64,
    transactions: i64,
}

/// Prints the process ids of its backend and of itself.
pub async fn run(&Arguments { client, messages, transactions }: &Arguments) -> Result<()> {
    let pool = PgPoolOptions::new().max_connections(1).connect(&std::env::var("DATABASE_URL")?).await?;
    let backend = async || sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid()").fetch_one(&pool).await;
    let first_backend = backend().await?;
    let work = Work { pause: Duration::ZERO, stall: None, on_call: OnCall::default(), publish_to: None };
    // Offset 0 stays unfinished if the others run out of order.
    let batches = (0..transactions).map(|number| 1 + number * messages..1 + (number + 1) * messages);
    match client {
        Client::Handwritten => {
            let mut connection = pool.acquire().await?;
            for batch in batches {
                handwritten(&mut connection, &work, batch).await?;
            }
        }
        Client::HandwrittenApply => {
            for batch in batches {
                handwritten(&mut *pool.acquire().await?, &work, batch).await?;
            }
        }
        Client::Apply => {
            for number in batches.flatten() {
                shipped::apply(&pool, &work, &message(number)?.build()).await?;
            }
        }
        Client::Submit
        | Client::SqlSubmit
        | Client::Publish
        | Client::SqlPublish
        | Client::PublishHeader
        | Client::SqlPublishHeader => {
            let consumer = Consumer::of::<shipped::credit>(&work);
            consumers::register(&pool, &consumer.registration(Some(consumer.name()), &[TOPIC])).await?;
            let mut connection = pool.acquire().await?;
            for number in batches.flatten() {
                let mut transaction = connection.begin().await?;
                follow_up(&mut transaction, client, consumer.name(), number).await?;
                transaction.commit().await?;
            }
        }
        Client::Batched => consume(&pool, &Consumer::of::<shipped::credit>(&work), batches, true).await?,
        Client::BatchedByKey | Client::OutOfOrder => {
            consume(
                &pool,
                &Consumer::of::<shipped::credit_by_key>(&work),
                batches,
                client == Client::BatchedByKey,
            )
            .await?;
        }
    }
    ensure!(backend().await? == first_backend, "the connection was replaced");
    pool.close().await;
    println!("{first_backend} {}", std::process::id());
    Ok(())
}

fn message(number: i64) -> Result<handstamp::MessageBuilder> {
    let deposit = deposit(number.unsigned_abs(), ACCOUNTS)?;
    let message = Message::builder().header("event_id", Uuid::new_v4().to_string());
    Ok(message.key(deposit.account.to_string()).payload(serde_json::to_vec(&deposit)?))
}

async fn handwritten(connection: &mut PgConnection, work: &Work, batch: Range<i64>) -> Result<()> {
    let credit = |number| {
        let message = message(number)?.build();
        let deposit = serde_json::from_slice(message.payload().unwrap_or_default())?;
        Ok(Credit { event: Uuid::new_v4().to_string(), deposit, ..Credit::default() })
    };
    let credits = batch.map(credit).collect::<Result<Vec<_>>>()?;
    let mut transaction = connection.begin().await?;
    for credit in Claims::Plain.claim(&mut transaction, &credits).await? {
        work.credit(&mut transaction, &credit.event, &credit.deposit).await?;
    }
    Ok(transaction.commit().await?)
}

/// Writes a job or an event for the consumer or topic `to`, and returns its id.
async fn follow_up(connection: &mut PgConnection, client: Client, to: &str, number: i64) -> Result<String> {
    let deposit = deposit(number.unsigned_abs(), ACCOUNTS)?;
    let (outbox, key) = (Outbox::without_relay(), deposit.account.to_string());
    let record = || Record::to(to).key(&*key).json(&deposit);
    let call = match client {
        Client::Submit => return Ok(outbox.submit(connection, Job::untyped(to, &deposit).key(key)).await?),
        Client::Publish => return Ok(outbox.publish(connection, record()?).await?),
        Client::PublishHeader => {
            return Ok(outbox.publish(connection, record()?.header("type", "paid")).await?);
        }
        Client::SqlSubmit => "SELECT handstamp.submit($1, $2, key => $3)",
        Client::SqlPublish => "SELECT handstamp.publish($1, $2, key => $3)",
        Client::SqlPublishHeader => {
            r#"SELECT handstamp.publish($1, $2, key => $3, headers => '{"type": "paid"}')"#
        }
        _ => bail!("{client:?} writes no job or event"),
    };
    let call = sqlx::query_scalar(call).bind(to).bind(serde_json::to_string(&deposit)?).bind(key);
    Ok(call.fetch_one(connection).await?)
}

/// Runs each batch as a worker's job for one partition.
async fn consume(
    pool: &PgPool,
    consumer: &Consumer<Postgres>,
    batches: impl Iterator<Item = Range<i64>>,
    is_ordered: bool,
) -> Result<()> {
    let id = consumers::register(pool, &consumer.registration(Some(consumer.name()), &[TOPIC])).await?;
    let partition = TrackedPartition {
        topic: TOPIC.into(),
        partition: 0,
        cluster: "cluster".into(),
        topic_id: Uuid::max(),
        incarnation: 1,
    };
    let partition = Arc::new(progress::create(pool, id, &partition, 0).await?.partition);
    let (connections, mut acknowledged) = (Connections::keeping(pool), 0);
    for (number, batch) in (0..).zip(batches) {
        let mut ahead = OutOfOrderOffsets::default();
        if !is_ordered {
            ahead.added.insert(Offset(batch.start), Offset(batch.end - 1).next());
            if batch.start > 1 {
                ahead.relied.insert(Offset(1), Offset(batch.start - 1).next());
            }
        }
        let watermark = if is_ordered { batch.end } else { 0 };
        let tracking =
            Tracking { partition: Arc::clone(&partition), watermark, acknowledged, ahead, anchor: None };
        let job = Batch { origin: Origin::Log(vec![tracking]), ..Batch::direct() };
        let messages =
            batch.map(|offset| Ok(message(offset)?.position(Position::new(TOPIC, 0, offset)).build()));
        let messages = messages.collect::<Result<Vec<_>>>()?;
        let messages: Vec<_> = messages.iter().collect();
        // Valgrind translates code when it first runs, so any batch of the warm-up can be slow enough to be interrupted.
        let mut tries = 1;
        let done = loop {
            match consumer.run(&connections, &messages, &job, Box::pin(pending())).await {
                Ok(done) => break done,
                Err(_) if number < WARM_UP && tries < 10 => tries += 1,
                Err(failed) => bail!("transaction {number} failed on try {tries}: {}", failed.failure),
            }
        };
        ensure!(
            done.dispositions.iter().all(|done| *done == Disposition::Applied),
            "{:?}",
            done.dispositions
        );
        acknowledged = watermark;
    }
    connections.release();
    Ok(())
}
