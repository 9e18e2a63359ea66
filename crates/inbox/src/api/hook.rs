//! Runs a handler's `around` hook.

use std::any::Any;
use std::fmt;

use futures_util::future::BoxFuture;

use super::handler::Handler;
use super::{DatabaseOf, Inbox, NeedsOf, Store};
use crate::failure::{Failure, FailureKind};
use handstamp_core::key::Key;
use handstamp_core::message::{Argument as _, Arguments, Message, State};

/// A function given as `around = path`.
pub type Hook<DB> = for<'a> fn(&'a Message, Next<'a, DB>) -> BoxFuture<'a, Result<(), Failure>>;

/// Calls the handler for a hook, which sees a panic as an error.
pub(crate) trait Hooked<DB: Store>: Send {
    fn run<'a>(self: Box<Self>, inbox: &'a mut Inbox<DB>) -> BoxFuture<'a, Result<(), Failure>>
    where
        Self: 'a;
}

/// The handler call that an `around` hook wraps, inside its inbox transaction.
///
/// ```
/// use handstamp::{BoxError, Message, Next, idempotent, reject};
/// use sqlx::{PgConnection, Postgres};
///
/// async fn as_tenant(message: &Message, mut next: Next<'_, Postgres>) -> Result<(), BoxError> {
///     let headers = message.headers();
///     let tenant = headers.get_all("tenant").flatten().next().ok_or(reject("no `tenant` header"))?;
///     sqlx::query("SELECT set_config('app.tenant', $1, true)")
///         .bind(String::from_utf8_lossy(tenant))
///         .execute(next.connection())
///         .await?;
///     Ok(next.run().await?)
/// }
///
/// #[idempotent(consumer = "visits", key = header("event_id"), around = as_tenant)]
/// async fn visit(conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO visits DEFAULT VALUES").execute(conn).await.map(drop)
/// }
/// ```
///
/// With `around = as_tenant(State<Tenants>)`, the hook takes that state as a third argument.
///
/// The hook runs wherever the handler does, and not for duplicates. Its errors count as the handler's, and `timeout`
/// covers both. It cannot hide or replace the handler's error, and fails if it returns `Ok` without running the handler.
pub struct Next<'a, DB: Store> {
    inbox: &'a mut Inbox<DB>,
    work: Option<Box<dyn Hooked<DB> + 'a>>,
    /// The state that the handler and its hook take.
    needs: &'a (dyn Any + Send + Sync),
    outcome: &'a mut Option<Result<(), Failure>>,
}

impl<DB: Store> Next<'_, DB> {
    /// Returns the transaction's connection. What the hook writes commits or rolls back with the handler's writes.
    pub fn connection(&mut self) -> &mut DB::Connection {
        self.inbox
    }

    /// Returns the consumer's name.
    #[must_use]
    pub fn consumer(&self) -> &'static str {
        self.inbox.consumer
    }

    /// Returns the message's key, as [`Inbox::key`] does.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        self.inbox.key()
    }

    /// Returns the attempt number, starting at 1.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.inbox.attempt()
    }

    /// Calls the handler. Another call only returns the same result.
    ///
    /// # Errors
    /// Fails if the handler fails or panics. [`Failure::get_ref`] has the handler's own error.
    pub async fn run(&mut self) -> Result<(), Failure> {
        if let Some(work) = self.work.take() {
            *self.outcome = Some(work.run(self.inbox).await);
        }
        self.outcome.clone().unwrap_or_else(|| Err(unfinished()))
    }
}

impl<DB: Store> fmt::Debug for Next<'_, DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").field("consumer", &self.consumer()).finish_non_exhaustive()
    }
}

/// Returns the state of a hook, which the attribute lists as the handler's first argument.
///
/// # Panics
/// Panics if `next` belongs to another handler.
#[doc(hidden)]
pub fn hook_state<H, T, Rest>(next: &Next<'_, DatabaseOf<H>>) -> State<T>
where
    H: Handler<Arguments = (State<T>, Rest)>,
    T: Clone + Send + Sync + 'static,
    Rest: Arguments + 'static,
{
    let needs = next.needs.downcast_ref::<NeedsOf<H>>();
    needs.and_then(|(state, _)| State::of_one((), state)).expect("a hook wraps its own handler")
}

pub(crate) async fn run<DB: Store>(
    hook: Hook<DB>,
    message: &Message,
    needs: &(dyn Any + Send + Sync),
    work: impl Hooked<DB>,
    inbox: &mut Inbox<DB>,
) -> Result<(), Failure> {
    let mut outcome = None;
    let hooked =
        hook(message, Next { inbox, needs, work: Some(Box::new(work)), outcome: &mut outcome }).await;
    match outcome {
        Some(called) => called.and(hooked),
        None => hooked.and_then(|()| Err(unfinished())),
    }
}

fn unfinished() -> Failure {
    Failure::new(FailureKind::Handler, "the `around` hook did not await `next.run()` to its end")
}
