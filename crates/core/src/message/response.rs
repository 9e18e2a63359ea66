use axum_core::response::{IntoResponse, Response};
use serde::Serialize;

use super::Json;

/// Lets a request's handler use one `Json` for its argument and its response.
impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_vec(&self.0) {
            Ok(body) => ([("content-type", "application/json")], body).into_response(),
            Err(error) => {
                tracing::error!("failed to serialize a response: {error}");
                Response::<()>::builder().status(500).body(()).unwrap_or_default().map(Into::into)
            }
        }
    }
}
