//! Handler arguments, extracted from one message or a batch.

use super::{FromMessage, Message, State};
use crate::error::BoxError;
use crate::key::Key;

/// A by-value handler argument: a [`FromMessage`] extractor, a `Vec` of extractors, or [`State`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be read from a message",
    label = "not an extractor",
    note = "use `Json<T>` where `T: serde::Deserialize` (`Vec<Json<T>>` for a batch), `EventId` for the event's id, or \
            implement `handstamp::FromMessage`",
    note = "axum's extractors do not work here: take `handstamp::Json`, `handstamp::State`, `PathParams` for `Path` \
            and `Query`, and `Caller` for the user",
    note = "an extractor that authenticates goes in the scope function of `Endpoint::new`"
)]
pub trait Argument: Sized + Send {
    /// The state that the argument requires: [`Nothing`] or [`Needs`].
    type Needs: Send + Sync;
    /// The value extracted from each message.
    type Each: Send;
    /// How many messages it is read from.
    const SPAN: Span;
    /// As [`FromMessage::NEEDS_PAYLOAD`].
    const NEEDS_PAYLOAD: bool;
    /// As [`FromMessage::NEEDS_POSITION`].
    const NEEDS_POSITION: bool = false;
    /// Whether it reads a schedule's period.
    const TAKES_PERIOD: bool = false;
    /// As [`FromMessage::NEEDS_MESSAGE_KEY`].
    const NEEDS_MESSAGE_KEY: bool = false;
    /// As `FromMessage::READS_PROTOBUF`.
    #[doc(hidden)]
    const READS_PROTOBUF: bool = false;
    /// As `FromMessage::READS_HEADERS`.
    #[doc(hidden)]
    const READS_HEADERS: bool = false;
    /// As `FromMessage::NEEDS_REQUEST`.
    #[doc(hidden)]
    const NEEDS_REQUEST: bool = false;
    /// As `FromMessage::WANTS_TOMBSTONES`.
    #[doc(hidden)]
    const WANTS_TOMBSTONES: bool = false;

    /// Extracts the value from one message.
    ///
    /// # Errors
    /// As [`FromMessage::from_message`].
    fn read(message: &Message, key: &Key) -> Result<Self::Each, BoxError>;

    /// Builds the argument for one message. Returns `None` if [`SPAN`](Self::SPAN) is `Many`.
    fn of_one(each: Self::Each, needs: &Self::Needs) -> Option<Self>;

    /// Builds the argument for a batch. Returns `None` if [`SPAN`](Self::SPAN) is `One`.
    fn of_many(each: Vec<Self::Each>, needs: &Self::Needs) -> Option<Self>;
}

/// How many messages an argument is read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Span {
    /// Any number: the argument does not depend on the messages.
    Any,
    /// A single message.
    One,
    /// All messages in the transaction.
    Many,
}

/// An argument that takes nothing from the state.
#[derive(Clone, Copy, Debug)]
pub struct Nothing;

/// An argument that takes a `T` from the state.
#[derive(Clone, Debug)]
pub struct Needs<T>(T);

impl<T: FromMessage> Argument for T {
    type Needs = Nothing;
    type Each = T;
    const SPAN: Span = Span::One;
    const NEEDS_PAYLOAD: bool = <T as FromMessage>::NEEDS_PAYLOAD;
    const NEEDS_POSITION: bool = <T as FromMessage>::NEEDS_POSITION;
    const TAKES_PERIOD: bool = <T as FromMessage>::TAKES_PERIOD;
    const NEEDS_MESSAGE_KEY: bool = <T as FromMessage>::NEEDS_MESSAGE_KEY;
    const WANTS_TOMBSTONES: bool = <T as FromMessage>::WANTS_TOMBSTONES;
    const READS_PROTOBUF: bool = <T as FromMessage>::READS_PROTOBUF;
    const NEEDS_REQUEST: bool = <T as FromMessage>::NEEDS_REQUEST;
    const READS_HEADERS: bool = <T as FromMessage>::READS_HEADERS;

    fn read(message: &Message, key: &Key) -> Result<T, BoxError> {
        T::from_message(message, key)
    }

    fn of_one(each: T, _: &Nothing) -> Option<T> {
        Some(each)
    }

    fn of_many(_: Vec<T>, _: &Nothing) -> Option<T> {
        None
    }
}

impl<T: FromMessage> Argument for Vec<T> {
    type Needs = Nothing;
    type Each = T;
    const SPAN: Span = Span::Many;
    const NEEDS_PAYLOAD: bool = <T as FromMessage>::NEEDS_PAYLOAD;
    const NEEDS_POSITION: bool = <T as FromMessage>::NEEDS_POSITION;
    const TAKES_PERIOD: bool = <T as FromMessage>::TAKES_PERIOD;
    const NEEDS_MESSAGE_KEY: bool = <T as FromMessage>::NEEDS_MESSAGE_KEY;
    const WANTS_TOMBSTONES: bool = <T as FromMessage>::WANTS_TOMBSTONES;
    const READS_PROTOBUF: bool = <T as FromMessage>::READS_PROTOBUF;
    const NEEDS_REQUEST: bool = <T as FromMessage>::NEEDS_REQUEST;
    const READS_HEADERS: bool = <T as FromMessage>::READS_HEADERS;

    fn read(message: &Message, key: &Key) -> Result<T, BoxError> {
        T::from_message(message, key)
    }

    fn of_one(_: T, _: &Nothing) -> Option<Self> {
        None
    }

    fn of_many(each: Self, _: &Nothing) -> Option<Self> {
        Some(each)
    }
}

impl<T: Clone + Send + Sync> Argument for State<T> {
    type Needs = Needs<T>;
    type Each = ();
    const SPAN: Span = Span::Any;
    const NEEDS_PAYLOAD: bool = false;

    fn read(_: &Message, _: &Key) -> Result<(), BoxError> {
        Ok(())
    }

    fn of_one((): (), needs: &Needs<T>) -> Option<Self> {
        Some(Self(needs.0.clone()))
    }

    fn of_many(_: Vec<()>, needs: &Needs<T>) -> Option<Self> {
        Some(Self(needs.0.clone()))
    }
}

/// The placeholder for an argument that `#[cfg(…)]` removes.
impl Argument for () {
    type Needs = Nothing;
    type Each = ();
    const SPAN: Span = Span::Any;
    const NEEDS_PAYLOAD: bool = false;

    fn read(_: &Message, _: &Key) -> Result<(), BoxError> {
        Ok(())
    }

    fn of_one((): (), _: &Nothing) -> Option<()> {
        Some(())
    }

    fn of_many(_: Vec<()>, _: &Nothing) -> Option<()> {
        Some(())
    }
}

/// All of a handler's arguments, as a list: `(A, (B, ()))`.
pub trait Arguments: Sized + Send {
    /// The state that the arguments require.
    type Needs: Send + Sync;
    /// The values extracted from each message.
    type Each: Send;
    /// How many messages each handler call receives.
    const SPAN: Span;
    /// Whether any of them needs a payload.
    const NEEDS_PAYLOAD: bool;
    /// As [`FromMessage::NEEDS_POSITION`].
    const NEEDS_POSITION: bool = false;
    /// Whether it reads a schedule's period.
    const TAKES_PERIOD: bool = false;
    /// As [`FromMessage::NEEDS_MESSAGE_KEY`].
    const NEEDS_MESSAGE_KEY: bool = false;
    /// As `FromMessage::READS_PROTOBUF`.
    #[doc(hidden)]
    const READS_PROTOBUF: bool = false;
    /// As `FromMessage::READS_HEADERS`.
    #[doc(hidden)]
    const READS_HEADERS: bool = false;
    /// As `FromMessage::NEEDS_REQUEST`.
    #[doc(hidden)]
    const NEEDS_REQUEST: bool = false;
    /// As `FromMessage::WANTS_TOMBSTONES`.
    #[doc(hidden)]
    const WANTS_TOMBSTONES: bool = false;

    /// Extracts each argument's value from one message, in order.
    ///
    /// # Errors
    /// Returns the error of the first argument that fails.
    fn read(message: &Message, key: &Key) -> Result<Self::Each, BoxError>;

    /// As [`Argument::of_one`].
    fn of_one(each: Self::Each, needs: &Self::Needs) -> Option<Self>;

    /// As [`Argument::of_many`].
    fn of_many(each: Vec<Self::Each>, needs: &Self::Needs) -> Option<Self>;
}

impl Arguments for () {
    type Needs = ();
    type Each = ();
    const SPAN: Span = Span::Any;
    const NEEDS_PAYLOAD: bool = false;

    fn read(_: &Message, _: &Key) -> Result<(), BoxError> {
        Ok(())
    }

    fn of_one((): (), (): &()) -> Option<()> {
        Some(())
    }

    fn of_many(_: Vec<()>, (): &()) -> Option<()> {
        Some(())
    }
}

impl<A: Argument, R: Arguments> Arguments for (A, R) {
    type Needs = (A::Needs, R::Needs);
    type Each = (A::Each, R::Each);
    const SPAN: Span = A::SPAN.and(R::SPAN);
    const NEEDS_PAYLOAD: bool = A::NEEDS_PAYLOAD || R::NEEDS_PAYLOAD;
    const NEEDS_POSITION: bool = A::NEEDS_POSITION || R::NEEDS_POSITION;
    const TAKES_PERIOD: bool = A::TAKES_PERIOD || R::TAKES_PERIOD;
    const NEEDS_MESSAGE_KEY: bool = A::NEEDS_MESSAGE_KEY || R::NEEDS_MESSAGE_KEY;
    const WANTS_TOMBSTONES: bool = A::WANTS_TOMBSTONES || R::WANTS_TOMBSTONES;
    const READS_PROTOBUF: bool = A::READS_PROTOBUF || R::READS_PROTOBUF;
    const NEEDS_REQUEST: bool = A::NEEDS_REQUEST || R::NEEDS_REQUEST;
    const READS_HEADERS: bool = A::READS_HEADERS || R::READS_HEADERS;

    fn read(message: &Message, key: &Key) -> Result<Self::Each, BoxError> {
        Ok((A::read(message, key)?, R::read(message, key)?))
    }

    fn of_one((first, rest): Self::Each, needs: &Self::Needs) -> Option<Self> {
        Some((A::of_one(first, &needs.0)?, R::of_one(rest, &needs.1)?))
    }

    fn of_many(each: Vec<Self::Each>, needs: &Self::Needs) -> Option<Self> {
        let (first, rest) = each.into_iter().unzip();
        Some((A::of_many(first, &needs.0)?, R::of_many(rest, &needs.1)?))
    }
}

impl Span {
    /// Combines the cardinalities of two arguments.
    ///
    /// # Panics
    /// Panics at compile time if one argument takes a single message and the other a batch.
    const fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Any, cardinality) | (cardinality, Self::Any) => cardinality,
            (Self::One, Self::One) => Self::One,
            (Self::Many, Self::Many) => Self::Many,
            (Self::One, Self::Many) | (Self::Many, Self::One) => {
                panic!(
                    "a handler cannot mix single-message arguments (`Json<T>`) with batch arguments \
                        (`Vec<Json<T>>`)"
                )
            }
        }
    }
}

/// Extracts a substate from the application state. Every `Clone` type can be extracted from itself.
///
/// ```
/// use handstamp::{FromRef, State, idempotent};
/// use sqlx::PgConnection;
///
/// #[derive(Clone)]
/// struct Rates(i64);
///
/// /// The value passed to `.state(…)`.
/// #[derive(Clone)]
/// struct App { rates: Rates }
///
/// impl FromRef<App> for Rates {
///     fn from_ref(app: &App) -> Self { app.rates.clone() }
/// }
///
/// #[idempotent(consumer = "quotes", key = header("event_id"))]
/// async fn quote(State(Rates(rate)): State<Rates>, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO quotes (rate) VALUES ($1)").bind(rate).execute(conn).await?;
///     Ok(())
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "the handler requires `State<{Self}>`, which the state `{S}` does not provide",
    label = "requires a state that provides `{Self}`",
    note = "call `.state(…)` with a `{Self}` before `.consume(…)`, or implement `handstamp::FromRef<{S}>` for \
            `{Self}`; axum's `FromRef` is another trait",
    note = "outside a worker, pass the state to `Endpoint::new`, or to a function whose name ends in `_with_state`"
)]
pub trait FromRef<S> {
    /// Returns the substate.
    fn from_ref(state: &S) -> Self;
}

impl<T: Clone> FromRef<T> for T {
    fn from_ref(state: &T) -> T {
        state.clone()
    }
}

/// An application state that can supply every value in the list `N`.
pub trait Provides<N> {
    /// Extracts the values from the state.
    fn provide(&self) -> N;
}

impl<S> Provides<()> for S {
    fn provide(&self) {}
}

impl<S> Provides<Nothing> for S {
    fn provide(&self) -> Nothing {
        Nothing
    }
}

impl<S, T: FromRef<S>> Provides<Needs<T>> for S {
    fn provide(&self) -> Needs<T> {
        Needs(T::from_ref(self))
    }
}

impl<S: Provides<A> + Provides<R>, A, R> Provides<(A, R)> for S {
    fn provide(&self) -> (A, R) {
        (self.provide(), self.provide())
    }
}
