//! Receives the notifications of new jobs.

use std::convert::Infallible;
use std::time::Duration;

use sqlx::postgres::{PgListener, PgPoolOptions};
use sqlx::{PgPool, Postgres};
use tokio::time::timeout;

use crate::store::claim::ClaimStore as _;
use crate::store::hints::job_channel;
use crate::store::schema::{query_scalar, raw_sql};
use crate::store::sql::within;

/// How long the connection may be silent before it is tested.
const MAX_SILENCE: Duration = Duration::from_mins(1);

pub(super) async fn for_jobs(pool: &PgPool, wake: impl FnMut(&str) + Send) -> sqlx::Result<Infallible> {
    let channel = query_scalar(concat!("SELECT ", job_channel!())).fetch_one(pool);
    let channel: String = within(Postgres::STATEMENT_TIMEOUT, channel).await?;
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
