//! Sends and receives the notifications of new jobs.

use std::convert::Infallible;
use std::time::Duration;

use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{PgPool, Postgres, Row as _};
use tokio::time::timeout;

use crate::db::schema::{assembled, assembled_raw, raw_sql};
use crate::db::within;
use crate::transaction::claim::ClaimStore as _;
use crate::transaction::{CheckedOutConnection, Connections};
use crate::waiting::DIRECT_SOURCE;

/// How long the connection may be silent before it is tested.
const MAX_SILENCE: Duration = Duration::from_mins(1);

/// How long a notification may keep a connection from the application.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The name of the notification channel. It differs between schemas, and fits whatever their names.
const CHANNEL: &str = "'hs_jobs_' || 'handstamp.consumers'::regclass::oid";

pub(crate) async fn notify_of_job(pool: &PgPool, consumer: &str, digest: &[u8]) -> sqlx::Result<bool> {
    // One implicit transaction, which cannot conflict with a serializable one and waits for no disk. Such a query has no
    // parameters, so the values are written in hexadecimal.
    let statements = format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = off;
         SELECT pg_notify({CHANNEL}, consumer)::text
         FROM convert_from(decode('{}', 'hex'), 'UTF8') AS consumer,
              handstamp.find_open(consumer, '{DIRECT_SOURCE}', decode('{}', 'hex'))",
        hex::encode(consumer),
        hex::encode(digest)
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

pub(crate) async fn for_jobs(pool: &PgPool, wake: impl FnMut(&str) + Send) -> sqlx::Result<Infallible> {
    let channel = assembled(format!("SELECT {CHANNEL}")).fetch_one(pool);
    let channel: String = within(Postgres::STATEMENT_TIMEOUT, channel).await?.try_get(0)?;
    // sqlx keeps a listener's pool slot until its connection answers, which a dead one never does.
    let own = PgPoolOptions::new().max_connections(1).idle_timeout(None).max_lifetime(None);
    let own = own.connect_lazy_with(pool.connect_options().as_ref().clone());
    pool.close_event().do_until(receive(&own, &channel, wake)).await?
}

async fn receive(own: &PgPool, channel: &str, mut wake: impl FnMut(&str)) -> sqlx::Result<Infallible> {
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
