use serde::Serialize;

use super::FollowUp;
use crate::api::handler::Handler;
use crate::jobs::JobRef;
use crate::timers::timing::Recipient;
use handstamp_core::message::{Arguments, Json};
use handstamp_core::record::{Record, RecordBytes};

/// A message for a handler, which a worker runs after your transaction commits. It needs no broker.
///
/// ```
/// use handstamp::{Inbox, Job, Json, idempotent};
/// use sqlx::{PgConnection, Postgres};
/// # #[derive(serde::Deserialize, serde::Serialize)] struct Order { id: i64 }
///
/// #[idempotent(consumer = "orders", key = header("event_id"))]
/// async fn order(Json(order): Json<Order>, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
///     inbox.submit(Job::new::<invoice>(&order).header("locale", "de")).await.map(drop)
/// }
///
/// #[idempotent(consumer = "invoices", key = job_id, workers = 4)]
/// async fn invoice(Json(order): Json<Order>, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO invoices (id) VALUES ($1)").bind(order.id).execute(conn).await.map(drop)
/// }
/// ```
///
/// The message has an `event_id` header and, with the feature `opentelemetry`, the trace context.
#[derive(Clone, Debug, Eq)]
#[must_use = "a job does nothing until it is passed to `submit` or a `Timer`"]
pub struct Job {
    pub(super) consumer: String,
    /// Its contents, or the error of serializing them.
    pub(super) record: Result<Record, String>,
    /// Whether its handler is known to lack the option `tenant`.
    pub(super) ignores_tenant: bool,
}

impl PartialEq for Job {
    fn eq(&self, other: &Self) -> bool {
        self.consumer == other.consumer && self.record == other.record
    }
}

impl Job {
    /// Creates a job for the handler `H`. The payload is the `T` of its `Json<T>`, or `()` if it reads none. If the payload
    /// cannot be serialized, submitting the job fails.
    pub fn new<H: JobHandler<Payload: Serialize>>(payload: &H::Payload) -> Self {
        const {
            assert!(
                !H::OPTIONS.is_request,
                "a handler with `key = idempotency_key` answers requests, and runs no jobs"
            );
            assert!(
                H::IS_TYPED,
                "this handler reads its payload through another type than `Json<T>`; use `Job::untyped`"
            );
        }
        Self { ignores_tenant: H::OPTIONS.tenant.is_none(), ..Self::untyped(H::CONSUMER, payload) }
    }

    /// Creates a job for a consumer whose handler this program cannot name. Nothing checks the payload's type.
    pub fn untyped(consumer: &str, payload: &impl Serialize) -> Self {
        let record = Record::to("")
            .json(payload)
            .map_err(|error| format!("failed to serialize a job for `{consumer}`: {error}"));
        Self { consumer: consumer.to_owned(), record, ignores_tenant: false }
    }

    /// Sets its id, which becomes its `event_id`. A handler with `key = job_id` applies it once, however often it is submitted.
    ///
    /// That holds for as long as the consumer retains keys. Submitting the id fails with `ResubmissionRefused` if its job has
    /// another payload, job key or headers, has failed, or was cancelled.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.record = self.record.map(|record| record.event_id(id));
        self
    }

    /// Sets its key, such as an order or an account. Without a tenant, keys are served round-robin, so one key's backlog or
    /// failures delay no other.
    ///
    /// A key's jobs run one at a time, in the order of their submission, and wait behind one that is failing, postponed or
    /// parked. If the handler has `order = none`, the key only selects a round-robin share.
    pub fn key(mut self, key: impl JobKey) -> Self {
        self.record = self.record.map(|record| record.key(key.into_job_key()));
        self
    }

    /// Sets its tenant, which is the header `tenant`. Tenants take turns, and a tenant orders nothing.
    ///
    /// Submitting the job fails if its handler lacks `tenant = header("tenant")`. A job that such a handler submits inherits the
    /// tenant of its message, unless it sets an empty one.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        let tenant = tenant.into();
        let refusal = || {
            format!(
                "the handler of `{}` has no tenants; add `tenant = header(\"tenant\")` to its attribute",
                self.consumer
            )
        };
        self.record = if self.ignores_tenant && !tenant.is_empty() {
            Err(refusal())
        } else {
            self.record.map(|record| record.tenant(tenant))
        };
        self
    }

    /// Adds a header. The name `event_id` is reserved.
    pub fn header<M>(mut self, name: impl Into<String>, value: impl RecordBytes<M>) -> Self {
        self.record = self.record.map(|record| record.header(name, value));
        self
    }

    pub(crate) fn inherit(mut self, headers: &[(&str, Vec<u8>)]) -> Self {
        self.record.iter_mut().for_each(|record| record.inherit(headers));
        self
    }
}

/// Text or bytes. It is not implemented for `Uuid`, whose bytes and text would be different keys.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a job key",
    label = "expected a string or bytes",
    note = "convert a number or a `Uuid` with `.to_string()`, which is the key that `id::text` gives in SQL",
    note = "a `Uuid`'s `.as_bytes()` is the key that handstamp 0.1 used"
)]
pub trait JobKey {
    #[doc(hidden)]
    fn into_job_key(self) -> Vec<u8>;
}

macro_rules! job_keys {
    ($([$($generics:tt)*] $key:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl<$($generics)*> JobKey for $key {
            fn into_job_key(self) -> Vec<u8> {
                AsRef::<[u8]>::as_ref(&self).to_vec()
            }
        }
    )*};
}

job_keys!([] String, [] &String, [] &str, [] Vec<u8>, [] &[u8], [] bytes::Bytes, [const N: usize] [u8; N], [const N: usize] &[u8; N]);

impl JobRef {
    /// Identifies a job for the handler `H`.
    pub fn new<H: Handler>(id: impl Into<String>) -> Self {
        Self::untyped(H::CONSUMER, id)
    }
}

#[doc(hidden)]
impl From<Job> for FollowUp {
    fn from(Job { consumer, record, .. }: Job) -> Self {
        Self { recipient: Recipient::Consumer(consumer), record, timing: None }
    }
}

/// A handler that a [`Job`] can name. `#[idempotent]` provides this.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a handler that a job can name",
    label = "expected an `#[idempotent]` function that takes `handstamp::Json<T>`, or no payload",
    note = "`Job::untyped` takes a consumer's name and any payload"
)]
pub trait JobHandler: Handler {
    /// The `T` of its `Json<T>`, or `()`.
    type Payload;
    #[doc(hidden)]
    const IS_TYPED: bool;
}

/// Names a handler's `Json<T>` or `Vec<Json<T>>` argument, or `()`.
#[doc(hidden)]
pub trait JobArgument {
    type Argument;
}

#[diagnostic::do_not_recommend]
impl<H: Handler<Arguments: Arguments> + JobArgument<Argument: JsonArgument>> JobHandler for H {
    type Payload = <H::Argument as JsonArgument>::Value;
    const IS_TYPED: bool = H::Argument::IS_PRESENT || !H::Arguments::NEEDS_PAYLOAD;
}

pub trait JsonArgument {
    type Value;
    const IS_PRESENT: bool = true;
}

impl<T> JsonArgument for Json<T> {
    type Value = T;
}

impl<T> JsonArgument for Vec<Json<T>> {
    type Value = T;
}

impl JsonArgument for () {
    type Value = ();
    const IS_PRESENT: bool = false;
}
