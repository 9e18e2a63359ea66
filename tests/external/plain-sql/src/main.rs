//! Calls each Rust example in a transaction on `DATABASE_URL`. Commits with the argument `commit`, and otherwise rolls back.

use std::env;
use std::error::Error;

use diesel::result::Error::RollbackTransaction;

include!(concat!(env!("OUT_DIR"), "/examples.rs"));

fn main() -> Result<(), Box<dyn Error>> {
    let (url, commits) = (env::var("DATABASE_URL")?, env::args().any(|argument| argument == "commit"));
    let outcome = || if commits { Ok(()) } else { Err(RollbackTransaction) };
    let ended = PgConnection::establish(&url)?.transaction(|conn| {
        order_paid(conn, r#"{"id":1}"#)?;
        outcome()
    });
    assert_eq!(ended, outcome());

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let tx = client.transaction().await?;
        request_invoice(&tx, r#"{"id":2}"#).await?;
        if commits { tx.commit().await } else { tx.rollback().await }?;
        Ok(())
    })
}
