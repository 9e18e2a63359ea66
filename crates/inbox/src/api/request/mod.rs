//! Applies a request once, and gives every retry the same reply.
//!
//! The statuses follow the IETF draft "The Idempotency-Key HTTP Header Field".

mod extract;
mod identity;
pub(crate) mod incoming;
mod problem;
pub(crate) mod reply;
#[cfg(feature = "axum")]
mod response;
pub mod returned;

pub use self::extract::{Caller, PathParams};
pub(crate) use self::identity::{Identity, fingerprint};
pub use self::incoming::{CALLER, Request, Scope};
pub use self::problem::RequestProblem;
pub use self::reply::Reply;
use super::handler::Handler;
use handstamp_core::message::Arguments;

/// A handler with `key = idempotency_key`, which returns a [`Reply`] or one of axum's responses.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot answer requests",
    label = "expected an `#[idempotent]` function with `key = idempotency_key`"
)]
pub trait RequestHandler: Handler<Arguments: Arguments> {
    #[doc(hidden)]
    const CHECK_KEY: () =
        assert!(Self::OPTIONS.is_request, "a request's handler needs `key = idempotency_key`");
}

#[diagnostic::do_not_recommend]
impl<H: Handler<Arguments: Arguments, Output: ReplyResult>> RequestHandler for H {}

pub trait ReplyResult {}

impl<E> ReplyResult for Result<Reply, E> {}
