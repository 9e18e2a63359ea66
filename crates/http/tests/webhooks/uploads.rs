use std::io;

use axum::body::Body;
use axum::extract::Request;
use futures_util::stream;
use handstamp::webhook;

use crate::fixture::{assert_starts, by_id, database, send, unsigned};

const EVENT: &str = r#"{"id":1,"note":"a"}"#;

#[tokio::test]
async fn only_an_oversized_body_gets_a_413() {
    let pool = database().await;
    let endpoint = webhook::<by_id>(&pool, unsigned()).body_limit(EVENT.len());
    for (last_chunk, expected) in [
        (Err(io::Error::from(io::ErrorKind::ConnectionReset)), "400 failed to read the body"),
        (Ok(" "), "413 the body is too large"),
        (Ok(""), "200 applied"),
    ] {
        let body = Body::from_stream(stream::iter([Ok(EVENT), last_chunk]));
        assert_starts(&send(&endpoint, Request::new(body)).await, expected);
    }
}
