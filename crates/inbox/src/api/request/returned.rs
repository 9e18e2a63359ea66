//! Converts what a request's handler returns to a [`Reply`] or an error.
//!
//! An error type may implement `Error`, `IntoResponse` or both, which no set of trait impls can tell apart. So the attribute
//! calls `(&&&&Returned::of(&output)).convert(output)`, and the compiler picks the applicable impl with the most references.

use std::future::ready;
use std::marker::PhantomData;

use futures_util::future::BoxFuture;

use super::Reply;
use handstamp_core::error::BoxError;

#[cfg(feature = "axum")]
pub use super::response::{ViaErrorAndResponse, ViaResponse};

pub type Converting = BoxFuture<'static, Result<Reply, BoxError>>;

/// Names the type of a handler's return value.
#[derive(Debug)]
pub struct Returned<O>(PhantomData<fn(O)>);

impl<O> Returned<O> {
    pub fn of(_: &O) -> Self {
        Self(PhantomData)
    }
}

/// With a `Reply`, every error is a failure, even one that implements `IntoResponse`.
pub trait ViaReply<O> {
    fn convert(&self, output: O) -> Converting;
}

impl<E: Into<BoxError>> ViaReply<Result<Reply, E>> for &&&Returned<Result<Reply, E>> {
    fn convert(&self, output: Result<Reply, E>) -> Converting {
        Box::pin(ready(output.map_err(Into::into)))
    }
}

/// The last choice, which also reports a wrong type.
pub trait ViaError<O> {
    fn convert(&self, output: O) -> Converting
    where
        O: RequestOutput,
    {
        output.into_reply()
    }
}

impl<O> ViaError<O> for Returned<O> {}

#[diagnostic::on_unimplemented(
    message = "a request's handler cannot return `{Self}`",
    label = "expected `Result<T, E>`, where `Ok` commits and `Err` rolls back",
    note = "`T` is `handstamp::Reply` or, with handstamp's feature `http`, any `IntoResponse`, such as `(StatusCode, Json<_>)`",
    note = "`E` implements `std::error::Error`, `IntoResponse` or both"
)]
pub trait RequestOutput {
    fn into_reply(self) -> Converting;
}

#[cfg(not(feature = "axum"))]
#[diagnostic::do_not_recommend]
impl<E: Into<BoxError>> RequestOutput for Result<(), E> {
    fn into_reply(self) -> Converting {
        Box::pin(ready(self.map(|()| Reply::new(200)).map_err(Into::into)))
    }
}
