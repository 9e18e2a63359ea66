//! Sends and receives the notifications of new jobs.
//!
//! `NOTIFY` takes a server-wide lock until its transaction has committed, and fails that transaction if the server's queue is
//! full. So another connection sends it, once it can see the job.

use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{PgPool, Postgres, Row as _};
use tokio::time::{sleep, timeout};

use crate::db::schema::{assembled, assembled_raw, raw_sql};
use crate::db::{Dialect as _, within};
use crate::transaction::{CheckedOutConnection, Connections, SharedPool};
use crate::waiting::DIRECT_SOURCE;
use handstamp_flow::poll::Announcements;

/// How long the connection may be silent before it is tested.
const MAX_SILENCE: Duration = Duration::from_mins(1);

/// How long a notification may keep a connection from the application.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The name of the notification channel. It differs between schemas, and fits whatever their names.
const CHANNEL: &str = "'hs_jobs_' || 'handstamp.consumers'::regclass::oid";

/// Notifies other processes once the job with one of these digests has committed, unless this process is busy.
pub(super) fn announce(consumer: &str, digests: [[u8; 32]; 2]) {
    static SENT: LazyLock<(Instant, Mutex<Announcements>)> =
        LazyLock::new(|| (Instant::now(), Mutex::default()));

    let (clock_origin, sent) = &*SENT;
    if let Some(pool) = SharedPool::current()
        && sent
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .submitted(consumer, clock_origin.elapsed().into())
    {
        tokio::spawn(notify_after_commit(pool, consumer.to_owned(), digests));
    }
}

async fn notify_after_commit(shared: Arc<SharedPool>, consumer: String, digests: [[u8; 32]; 2]) {
    for delay in Announcements::COMMIT_CHECKS {
        sleep(delay.into()).await;
        let Some((pool, _permit)) = shared.for_notification() else { continue };
        match notify_of_job(pool, &consumer, &digests).await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => {
                return tracing::debug!(%error, "failed to wake other workers; polling finds the job");
            }
        }
    }
}

/// Notifies the listeners if the job is committed and unfinished, and returns whether it did.
async fn notify_of_job(pool: &PgPool, consumer: &str, digests: &[[u8; 32]; 2]) -> sqlx::Result<bool> {
    // One implicit transaction, which cannot conflict with a serializable one and waits for no disk. Such a query has no
    // parameters, so the values are written in hexadecimal.
    let statements = format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = off;
         SELECT pg_notify({CHANNEL}, consumer)::text
         FROM convert_from(decode('{}', 'hex'), 'UTF8') AS consumer,
              unnest(ARRAY['{}', '{}']) AS digest, handstamp.find_open(consumer, '{DIRECT_SOURCE}', decode(digest, 'hex'))",
        hex::encode(consumer),
        hex::encode(digests[0]),
        hex::encode(digests[1])
    );
    let mut connection = match pool.try_acquire() {
        Some(idle) => idle,
        None => within(NOTIFY_TIMEOUT, pool.acquire()).await?,
    };
    let rows = within(NOTIFY_TIMEOUT, assembled_raw(statements).fetch_all(&mut *connection)).await;
    // This limits the wait for a connection that has gone silent.
    Connections::of(pool).give_back(CheckedOutConnection::of(connection));
    Ok(!rows?.is_empty())
}

pub(super) async fn listen(pool: &PgPool, wake: impl FnMut(&str) + Send) -> sqlx::Result<!> {
    let channel = assembled(format!("SELECT {CHANNEL}")).fetch_one(pool);
    let channel: String = within(Postgres::STATEMENT_TIMEOUT, channel).await?.try_get(0)?;
    // sqlx keeps a listener's pool slot until its connection answers, which a dead one never does.
    let own = PgPoolOptions::new().max_connections(1).idle_timeout(None).max_lifetime(None);
    let own = own.connect_lazy_with(pool.connect_options().as_ref().clone());
    pool.close_event().do_until(receive(&own, &channel, wake)).await?
}

async fn receive(own: &PgPool, channel: &str, mut wake: impl FnMut(&str)) -> sqlx::Result<!> {
    let mut listener = within(Postgres::STATEMENT_TIMEOUT, PgListener::connect_with(own)).await?;
    listener.eager_reconnect(false);
    within(Postgres::STATEMENT_TIMEOUT, listener.listen(channel)).await?;
    loop {
        match timeout(MAX_SILENCE, listener.try_recv()).await {
            Ok(received) => {
                wake(received?.ok_or(sqlx::Error::Io(std::io::ErrorKind::ConnectionReset.into()))?.payload());
            }
            Err(_) => {
                within(Postgres::STATEMENT_TIMEOUT, raw_sql("SELECT").execute(&mut listener)).await?;
            }
        }
    }
}
