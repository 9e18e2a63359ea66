use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{DecodeError, Headers, Message, Position};
use crate::error::BoxError;
use crate::key::Key;

/// An extractor: a handler argument that is read from one message.
///
/// Implement this trait to use your own types as arguments. An extraction error is permanent, so the message is parked
/// without retries.
///
/// ```
/// use handstamp::{BoxError, FromMessage, Key, Message, idempotent};
/// use sqlx::PgConnection;
///
/// /// The tenant named in the `tenant` header.
/// struct Tenant(String);
///
/// impl FromMessage for Tenant {
///     fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
///         let headers = message.headers();
///         let tenant = headers.get_all("tenant").flatten().next().ok_or("there is no header `tenant`")?;
///         Ok(Self(std::str::from_utf8(tenant)?.to_owned()))
///     }
/// }
///
/// #[idempotent(consumer = "visits", key = header("event_id"))]
/// async fn visit(Tenant(tenant): Tenant, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO visits (tenant) VALUES ($1)").bind(tenant).execute(conn).await?;
///     Ok(())
/// }
/// ```
// The same text as for `Argument`, because rustc reports either, depending on where the handler is named.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be read from a message",
    label = "not an extractor",
    note = "use `Json<T>` where `T: serde::Deserialize` (`Vec<Json<T>>` for a batch), `EventId` for the event's id, or \
            implement `handstamp::FromMessage`",
    note = "axum's extractors do not work here: take `handstamp::Json`, `handstamp::State`, `PathParams` for `Path` \
            and `Query`, and `Caller` for the user",
    note = "an extractor that authenticates goes in the scope function of `Endpoint::new`"
)]
pub trait FromMessage: Sized + Send {
    /// Whether the extractor requires a payload. If so, `on_tombstone` handles tombstones and the handler
    /// is not called.
    const NEEDS_PAYLOAD: bool = false;

    /// Whether the extractor requires a Kafka position. If so, a worker refuses to read a queue with the handler.
    const NEEDS_POSITION: bool = false;

    /// Whether it reads a [`Period`](super::Period). If so, a schedule runs every period.
    #[doc(hidden)]
    const TAKES_PERIOD: bool = false;

    /// Whether the extractor reads a [`MessageKey`](super::MessageKey). If so, `format = avro` also decodes the key.
    const NEEDS_MESSAGE_KEY: bool = false;

    /// Whether the extractor reads the payload as Protobuf.
    #[doc(hidden)]
    const READS_PROTOBUF: bool = false;

    /// Whether the extractor may read any header. If so, a webhook's route must name those that it needs.
    #[doc(hidden)]
    const READS_HEADERS: bool = true;

    /// Whether only a request has the value. If so, the handler compiles only with `key = idempotency_key`.
    #[doc(hidden)]
    const NEEDS_REQUEST: bool = false;

    /// Whether the extractor has a value for a tombstone. If so, the handler compiles only if one can reach it.
    #[doc(hidden)]
    const WANTS_TOMBSTONES: bool = false;

    /// Reads the value.
    ///
    /// # Errors
    /// Fails if the message does not contain a valid value.
    fn from_message(message: &Message, key: &Key) -> Result<Self, BoxError>;
}

/// The payload, decoded as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Json<T>(pub T);

/// The payload, undecoded and not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Payload(pub Bytes);

/// The payload as UTF-8 text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text(pub String);

/// The handler's deduplication key, in the display form of [`Key`]. It follows `key = …`, so it is not necessarily the
/// `event_id` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventId(pub String);

/// The state passed to `Worker::builder(…).state(…)`, or a substate extracted with `FromRef`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State<T>(pub T);

impl<T: DeserializeOwned + Send> FromMessage for Json<T> {
    const READS_HEADERS: bool = false;
    const NEEDS_PAYLOAD: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        message.json().map(Self)
    }
}

impl FromMessage for Payload {
    const READS_HEADERS: bool = false;
    const NEEDS_PAYLOAD: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(Self(message.payload_bytes().ok_or(DecodeError::NoPayload)?))
    }
}

impl FromMessage for Text {
    const READS_HEADERS: bool = false;
    const NEEDS_PAYLOAD: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        let payload = message.content()?;
        let invalid = |error| format!("{}{}", DecodeError::NotText { error }, message.encoding_advice());
        let text = std::str::from_utf8(payload).map_err(invalid)?;
        Ok(Self(text.to_owned()))
    }
}

impl FromMessage for Headers {
    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(message.headers())
    }
}

impl FromMessage for EventId {
    const READS_HEADERS: bool = false;

    fn from_message(_: &Message, key: &Key) -> Result<Self, BoxError> {
        Ok(Self(key.to_string()))
    }
}

impl FromMessage for Position {
    const READS_HEADERS: bool = false;
    const NEEDS_POSITION: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        message.position().cloned().ok_or_else(|| {
            "the message has no Kafka position; remove the handler's `Position` argument".into()
        })
    }
}

impl FromMessage for Message {
    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(message.clone())
    }
}

/// Passes an extraction error to the handler instead of parking the message. The filter, key and
/// tombstone checks still run first.
impl<T: FromMessage> FromMessage for Result<T, BoxError> {
    const NEEDS_PAYLOAD: bool = T::NEEDS_PAYLOAD;
    const WANTS_TOMBSTONES: bool = T::WANTS_TOMBSTONES;
    const READS_PROTOBUF: bool = T::READS_PROTOBUF;
    const READS_HEADERS: bool = T::READS_HEADERS;
    const NEEDS_MESSAGE_KEY: bool = T::NEEDS_MESSAGE_KEY;

    fn from_message(message: &Message, key: &Key) -> Result<Self, BoxError> {
        Ok(T::from_message(message, key))
    }
}

/// Implements `FromMessage` for a tuple of extractors.
macro_rules! tuple {
    ($($value:ident)*) => {
        #[diagnostic::do_not_recommend]
        impl<$($value: FromMessage),*> FromMessage for ($($value),*) {
            const NEEDS_PAYLOAD: bool = $($value::NEEDS_PAYLOAD)||*;
            const NEEDS_POSITION: bool = $($value::NEEDS_POSITION)||*;
            const TAKES_PERIOD: bool = $($value::TAKES_PERIOD)||*;
            const NEEDS_MESSAGE_KEY: bool = $($value::NEEDS_MESSAGE_KEY)||*;
            const WANTS_TOMBSTONES: bool = $($value::WANTS_TOMBSTONES)||*;
            const READS_PROTOBUF: bool = $($value::READS_PROTOBUF)||*;
            const READS_HEADERS: bool = $($value::READS_HEADERS)||*;
            const NEEDS_REQUEST: bool = $($value::NEEDS_REQUEST)||*;

            fn from_message(message: &Message, key: &Key) -> Result<Self, BoxError> {
                Ok(($($value::from_message(message, key)?),*))
            }
        }
    };
}

tuple!(A B);
tuple!(A B C);
tuple!(A B C D);

/// `None` for a message without a payload (a tombstone).
impl<T: FromMessage> FromMessage for Option<T> {
    const WANTS_TOMBSTONES: bool = {
        assert!(
            T::NEEDS_PAYLOAD,
            "this `Option` is never `None`, which stands for a missing payload; remove it, or take a `Result` to get errors"
        );
        true
    };
    const READS_PROTOBUF: bool = T::READS_PROTOBUF;
    const READS_HEADERS: bool = T::READS_HEADERS;
    const NEEDS_REQUEST: bool = T::NEEDS_REQUEST;
    const NEEDS_POSITION: bool = T::NEEDS_POSITION;
    const TAKES_PERIOD: bool = T::TAKES_PERIOD;
    const NEEDS_MESSAGE_KEY: bool = T::NEEDS_MESSAGE_KEY;

    fn from_message(message: &Message, key: &Key) -> Result<Self, BoxError> {
        match message.payload() {
            None if T::NEEDS_PAYLOAD => Ok(None),
            _ => T::from_message(message, key).map(Some),
        }
    }
}
