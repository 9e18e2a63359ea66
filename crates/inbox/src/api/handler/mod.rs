//! The traits and options behind `#[idempotent]`.

pub mod adapter;
pub mod generated;
mod options;

use self::generated::Checked;
pub(crate) use self::options::BULK;
pub use self::options::{OnCollision, OnLate, OnOutOfRange, OnStuck, OnTombstone, Options, StartAt};
use super::follow_up::FailureHandler;
use super::request::Reply;
use super::{Access, Hook};
use crate::failure::Failure;
use handstamp_core::error::BoxError;
use handstamp_core::filter::Filter;
use handstamp_core::format::Format;
use handstamp_core::key::KeySource;
use handstamp_core::version::VersionGuard;

/// A message handler. `#[idempotent]` implements this trait for a struct with the function's name.
///
/// Use it as a bound. Only the attribute can implement it, because its other members change between releases.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an idempotent handler",
    label = "put `#[idempotent(consumer = \"…\", key = …)]` on the function"
)]
pub trait Handler: Send + Sync + 'static {
    /// The consumer's name: the scope of deduplication, and by default the Kafka group.
    const CONSUMER: &'static str;
    /// Where a message's key comes from.
    #[doc(hidden)]
    const KEY: KeySource;
    /// The shorthand by which the attribute names the key, such as `job_id`.
    #[doc(hidden)]
    const KEY_NAME: Option<&'static str> = None;
    /// The declared payload format, if any.
    #[doc(hidden)]
    const FORMAT: Option<Format> = None;
    /// The `when` filter.
    #[doc(hidden)]
    const FILTER: Filter = Filter::Everything;
    /// Where the event time is read from. `None` uses the time in the key or `CloudEvent`, if any.
    #[doc(hidden)]
    const EVENT_TIME: Option<KeySource> = None;
    /// The `newer` or `sequence` check, if any.
    #[doc(hidden)]
    const VERSIONS: Option<VersionGuard> = None;
    /// The other options of the attribute.
    #[doc(hidden)]
    const OPTIONS: Options = Options::new();
    /// The `around` hook, if any.
    #[doc(hidden)]
    const AROUND: Option<Hook<<Self::Access as Access>::Database>> = None;
    /// The `on_dead` handler, if any.
    #[doc(hidden)]
    const ON_DEAD: Option<FailureHandler> = None;
    /// Whether it takes `&mut Transaction`, and so implements [`Self::call_in_savepoint`].
    #[doc(hidden)]
    const TAKES_SAVEPOINT: bool = false;

    /// The by-value arguments, as a list `(A, (B, ()))`. It has no `Arguments` bound, so that the compiler reports an
    /// error at the offending argument.
    #[doc(hidden)]
    type Arguments: Send;
    /// The type of the handler's `&mut` argument.
    #[doc(hidden)]
    type Access: Access;
    /// The handler's return type.
    #[doc(hidden)]
    type Output: Outcome;

    /// Returns the function's path, for diagnostics.
    #[doc(hidden)]
    #[must_use]
    fn path() -> &'static str {
        std::any::type_name::<Self>()
    }

    /// Fails to compile unless the condition holds. The attribute repeats this body, so that the error points at the function.
    #[doc(hidden)]
    fn require<C: generated::Condition>() {
        const { generated::assert_condition::<C>() }
    }

    /// Calls the function.
    #[doc(hidden)]
    fn call(
        arguments: Self::Arguments,
        access: &mut Self::Access,
    ) -> impl Future<Output = Self::Output> + Send;

    /// Calls the function in a savepoint that other calls share.
    #[doc(hidden)]
    fn call_in_savepoint(
        _: Self::Arguments,
        _: &mut adapter::Savepoint<'_, Self::Access>,
    ) -> impl Future<Output = Option<Self::Output>> + Send {
        std::future::ready(None)
    }

    /// Checks whether an earlier external call took effect. Returns `None` if the handler has no `check`.
    #[doc(hidden)]
    fn check(_: Self::Arguments, _: &mut Self::Access) -> impl Future<Output = Checked> + Send {
        std::future::ready(None)
    }
}

/// A valid return type for a handler.
#[diagnostic::on_unimplemented(
    message = "an idempotent handler cannot return `{Self}`",
    label = "expected `Result<(), E>` where `E: Into<Box<dyn Error + Send + Sync>>`",
    note = "to send an event or a job, take `&mut Inbox<…>`, and call `inbox.publish(record)` or `inbox.submit(job)`",
    note = "only a handler with `key = idempotency_key` returns a response"
)]
pub trait Outcome: Send {
    /// Classifies an error by its concrete type, before boxing hides it.
    ///
    /// # Errors
    /// Returns the handler's error.
    fn into_result(self) -> Result<(), Failure>;

    fn into_reply(self) -> Result<Option<Reply>, Failure>
    where
        Self: Sized,
    {
        self.into_result().map(|()| None)
    }
}

#[diagnostic::do_not_recommend]
impl<E: Into<BoxError> + Send + 'static> Outcome for Result<(), E> {
    fn into_result(self) -> Result<(), Failure> {
        self.map_err(Failure::from_handler)
    }
}

#[diagnostic::do_not_recommend]
impl<E: Into<BoxError> + Send + 'static> Outcome for Result<Reply, E> {
    fn into_result(self) -> Result<(), Failure> {
        self.into_reply().map(drop)
    }

    fn into_reply(self) -> Result<Option<Reply>, Failure> {
        self.map(Some).map_err(Failure::from_handler)
    }
}
