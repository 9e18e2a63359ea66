//! The service's errors.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("database error")]
    Database(#[from] sqlx::Error),
    #[error("failed to encode an event")]
    Encode(#[from] serde_json::Error),
    #[error("the customer is unknown")]
    Unauthenticated,
    #[error("there is no order {0}")]
    UnknownOrder(String),
    #[error("{0}")]
    InvalidOrder(&'static str),
    /// Parks a message without retrying it.
    #[error(transparent)]
    Rejected(#[from] handstamp::Rejection),
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::UnknownOrder(_) => StatusCode::NOT_FOUND,
            Self::InvalidOrder(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Database(_) | Self::Encode(_) | Self::Rejected(_) => {
                tracing::error!(error = &self as &dyn std::error::Error, "a request failed");
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        (status, self.to_string()).into_response()
    }
}
