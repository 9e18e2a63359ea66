//! The network can go silent after any request, so the request that begins a transaction must also limit it.

use std::sync::{Arc, Mutex};

use handstamp_inbox::apply::Consumer;
use handstamp_tests::Proxy;
use sqlx::postgres::PgPoolOptions;
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::both::handlers::{CommitsAndBegins, CommitsBeginsAndErrs, Credits};
use super::{Store, new_database};
use crate::database::server;
use crate::messages::{Assigned, message_at};

async fn record(mut client: TcpStream, mut server: TcpStream, sent: Arc<Mutex<Vec<u8>>>) {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            sent.lock().unwrap().extend_from_slice(&buffer[..length]);
            if to_server.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = requests => {}
        _ = io::copy(&mut from_server, &mut to_client) => {}
    }
}

/// Runs a message, and checks the last request that contains `script`.
async fn assert_last_begin_is_limited(consumer: Consumer<Store>, script: &str) {
    let database = new_database().await;
    let sent = Arc::<Mutex<Vec<u8>>>::default();
    let recorded = Arc::clone(&sent);
    let proxy = Proxy::rewriting(move |client, server| record(client, server, Arc::clone(&recorded))).await;
    proxy.redirect(&server());
    let options = proxy.route(server().database(database.name()));
    let pool = PgPoolOptions::new().max_connections(1).connect_with(options).await.unwrap();
    let _outcome = Assigned::new(&pool, &consumer).await.run(&consumer, &message_at("evt-1", 0)).await;
    // The only connection returns to the pool in the background.
    let _returned = pool.acquire().await.unwrap();
    let text = String::from_utf8_lossy(&sent.lock().unwrap()).into_owned();
    let begin = text.rsplit('\0').find(|request| request.contains(script)).unwrap();
    assert!(begin.contains("idle_in_transaction_session_timeout"), "{begin}");
}

#[tokio::test]
async fn returning_a_connection_sets_an_idle_timeout() {
    Box::pin(assert_last_begin_is_limited(Consumer::of::<Credits>(&()), "BEGIN")).await;
}

#[tokio::test]
async fn diagnosing_a_failed_guard_sets_an_idle_timeout() {
    Box::pin(assert_last_begin_is_limited(Consumer::of::<CommitsAndBegins>(&()), "ROLLBACK; BEGIN")).await;
}

#[tokio::test]
async fn diagnosing_a_failed_statement_sets_an_idle_timeout() {
    Box::pin(assert_last_begin_is_limited(Consumer::of::<CommitsBeginsAndErrs>(&()), "ROLLBACK; BEGIN"))
        .await;
}
