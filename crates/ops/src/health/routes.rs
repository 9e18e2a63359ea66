use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use super::{Health, HealthReport};

impl Health {
    /// Returns the probe routes `/livez`, `/servingz` and `/readyz`. All respond with 200 or 503 and the
    /// [report](HealthReport) as JSON.
    ///
    /// ```no_run
    /// # async fn f(health: handstamp::Health) -> std::io::Result<()> {
    /// let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
    /// # async fn serve(_: tokio::net::TcpListener, _: axum::Router) -> std::io::Result<()> { Ok(()) }
    /// // `serve` is that of axum.
    /// serve(listener, axum::Router::new().merge(health.routes())).await
    /// # }
    /// ```
    pub fn routes(&self) -> Router {
        let (live, serving, ready) = (self.clone(), self.clone(), self.clone());
        Router::new()
            .route("/livez", get(async move || respond(&live.report(), |report| report.live)))
            .route("/servingz", get(async move || respond(&serving.report(), |report| report.serving)))
            .route("/readyz", get(async move || respond(&ready.report(), |report| report.ready)))
    }
}

fn respond(report: &HealthReport, is_healthy: impl Fn(&HealthReport) -> bool) -> Response {
    let status = if is_healthy(report) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    match serde_json::to_string(report) {
        Ok(body) => (status, [(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
