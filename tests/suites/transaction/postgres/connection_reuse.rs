use std::future::pending;
use std::time::Duration;

use handstamp::__private::{KeySource, Options};
use handstamp::{BoxError, Disposition, Handler};
use handstamp_inbox::apply::{Batch, Consumer};
use handstamp_inbox::transaction::Connections;

use sqlx::postgres::PgPoolOptions;
use tokio::time;

use super::both::handlers::{handler, run};
use super::{Connection, effects, new_database};
use crate::database::direct;
use crate::messages::{message, run_alone};

handler!(Backend, Options::new(), |(): (), conn| {
    Ok(run("INSERT INTO effect SELECT pg_backend_pid()", conn).await?)
});

handler!(ReadsAll, Options::new(), |(): (), conn| {
    sqlx::query("SELECT * FROM effect").fetch_all(conn).await?;
    Ok(())
});

/// Its statement was prepared for other columns, and is refused on this connection from then on.
#[tokio::test]
async fn adding_a_column_reconnects_and_fails_no_message() {
    let database = new_database().await;
    let pool = PgPoolOptions::new().max_connections(1);
    let pool = pool.connect_with(direct().database(database.name())).await.unwrap();
    let read = async |event| handstamp::apply::<ReadsAll>(&pool, &message(event)).await;
    assert_eq!(read("a").await.unwrap(), Disposition::Applied);
    sqlx::raw_sql("ALTER TABLE effect ADD COLUMN more int4").execute(&database.pool).await.unwrap();
    assert_eq!(read("b").await.unwrap(), Disposition::Applied);
}

/// Lets time pass in which nothing is asked of a server.
async fn pass(time: Duration) {
    time::pause();
    time::advance(time).await;
    time::resume();
}

/// What is never idle would never come back to its pool, which alone can close it.
#[tokio::test]
async fn a_busy_connection_is_closed_at_its_max_lifetime() {
    let database = new_database().await;
    // Too old whenever the pool sees it.
    let pool = PgPoolOptions::new().max_lifetime(Duration::from_millis(1));
    let pool = pool.connect_with(direct().database(database.name())).await.unwrap();
    let consumer = Consumer::of::<Backend>(&());
    handstamp::apply::<Backend>(&pool, &message("registers")).await.unwrap();
    let connections = Connections::keeping(&pool);
    for second in 0..15 {
        let message = message(&format!("evt-{second}"));
        run_alone(&consumer, &connections, &message, &Batch::direct(), pending()).await.unwrap();
        pass(Duration::from_millis(900)).await;
    }
    let backends = effects(&database).await;
    let (kept, later) = (&backends[1..11], &backends[14]);
    assert!(kept.iter().all(|backend| *backend == kept[0]), "it is kept for a while: {backends:?}");
    assert_ne!(kept[0], *later, "but not for ever: {backends:?}");
}
