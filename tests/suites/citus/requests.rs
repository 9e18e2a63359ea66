//! Requests with an `Idempotency-Key` in both supported layouts.

use handstamp::{BoxError, Json, Reply, Request, Scope, idempotent, respond};
use sqlx::PgConnection;

use crate::fixture::{CitusFixture, LAYOUTS};

#[idempotent(consumer = "holds", key = idempotency_key, retention = "7 days")]
async fn hold(Json(seat): Json<String>, conn: &mut PgConnection) -> Result<Reply, BoxError> {
    sqlx::query("INSERT INTO citus_suite_app.effects VALUES ($1)").bind(&seat).execute(conn).await?;
    Ok(Reply::new(201).json(&seat)?)
}

async fn send(fixture: &CitusFixture, key: &str, seat: &str) -> Reply {
    let request = Request::new(Scope::new("ann"), "POST", "/holds").header("Idempotency-Key", key);
    respond::<hold>(&fixture.pool, request.body(serde_json::to_vec(seat).expect("text is JSON"))).await
}

#[tokio::test]
async fn a_retried_request_gets_its_saved_reply() {
    for layout in LAYOUTS {
        let fixture = CitusFixture::new(layout).await;
        // A failure leaves its key unused.
        assert_eq!(send(&fixture, "k-0", "bad").await.status, 500, "{layout}");
        // PostgreSQL may change the plan of a prepared statement after five executions.
        for key in (0..8).map(|number| format!("k-{number}")) {
            let first = send(&fixture, &key, &key).await;
            assert_eq!(first.status, 201, "{layout}");
            let repeated = first.header("idempotent-replayed", "true");
            assert_eq!(send(&fixture, &key, &key).await, repeated, "{layout}");
            assert_eq!(send(&fixture, &key, "another seat").await.status, 422, "{layout}");
        }
        assert_eq!((fixture.effects().await, fixture.keys().await), (8, 8), "{layout}");
        fixture.finish().await;
    }
}
