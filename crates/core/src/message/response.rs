use axum_core::response::{IntoResponse, Response};
use serde::Serialize;

use super::Json;

/// Lets a request's handler use one `Json` for its argument and its response.
impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_vec(&self.0) {
            Ok(body) => ([("content-type", "application/json")], body).into_response(),
            Err(error) => {
                let mut response =
                    Response::<()>::builder().status(500).body(()).unwrap_or_default().map(Into::into);
                response.extensions_mut().insert(UnwrittenBody(error.to_string()));
                response
            }
        }
    }
}

/// The extension of a response whose body failed to serialize. Its status does not show that, because `(StatusCode, _)`
/// replaces it.
#[derive(Clone, Debug)]
pub struct UnwrittenBody(pub String);
