use axum::body::Body;
use axum::handler::Handler as _;
use axum::http::{Request, StatusCode};
use handstamp::{Signature, idempotent, webhook};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use sqlx::PgConnection;
use tracing::{Instrument as _, info_span};

use crate::fixture::{MetricsFixture, SECRET, logged, traced};

#[idempotent(consumer = "traced-webhook", key = json("/id"))]
async fn logs(_: &mut PgConnection) -> sqlx::Result<()> {
    tokio::task::yield_now().await;
    tracing::info!("inside the webhook's handler");
    Ok(())
}

#[tokio::test]
async fn each_webhook_event_has_a_span_in_the_senders_trace() {
    const TRACE: &str = "0199aaaa0199aaaa0199aaaa0199aaaa";
    const PARENT: &str = "0199bbbb0199bbbb";
    let (fixture, body) = (MetricsFixture::new().await, r#"[{"id":1},{"id":2}]"#);
    let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap().chain_update(body);
    let request = Request::post("/")
        .header("X-Hub-Signature-256", format!("sha256={}", hex::encode(mac.finalize().into_bytes())))
        .header("traceparent", format!("00-{TRACE}-{PARENT}-01"));
    let endpoint = webhook::<logs>(&fixture.pool, Signature::github(SECRET).expect("a usable secret"));
    endpoint.call(request.body(Body::from(body)).unwrap(), ()).instrument(info_span!("http_request")).await;

    let lines = logged("inside the webhook's handler");
    assert!(lines[0].contains("http_request:handstamp.apply"), "{lines:?}");
    handstamp_tests::eventually(crate::fixture::SOON, async || {
        let mut spans = traced().get_finished_spans()?;
        spans.retain(|span| {
            span.span_context.trace_id().to_string() == TRACE && span.name == "handstamp.apply"
        });
        let parents: Vec<_> = spans.iter().map(|span| span.parent_span_id.to_string()).collect();
        anyhow::ensure!(parents == [PARENT; 2], "{spans:#?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn refused_requests_are_logged_at_a_limited_rate() {
    let fixture = MetricsFixture::new().await;
    let count = |text| logged(text).iter().filter(|line| line.contains("traced-webhook")).count();
    let endpoint = webhook::<logs>(&fixture.pool, Signature::github(SECRET).expect("a usable secret"));
    for _ in 0..5 {
        let response = endpoint.clone().call(Request::new(Body::empty()), ()).await;
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    }
    assert_eq!(count("the `X-Hub-Signature-256` header is missing"), 1);
}
