use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;

use futures_util::FutureExt;
use tokio::time::sleep;

use super::HandlerSpec;
use super::instance::HandlerInstance;
use super::spec::{Input, Target};
use crate::failure::{BoxError, Failure, FailureKind, report};
use crate::store::{Inbox, Store};

/// Completes when the job is cancelled.
pub(super) type Cancel<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// Calls the handler. A timeout or `cancel` drops only the handler's future; the caller still owns the transaction.
pub(super) async fn call<DB: Store>(
    HandlerInstance { spec, code, .. }: &HandlerInstance<DB>,
    input: Input,
    inbox: &mut Inbox<DB>,
    cancel: Cancel<'_>,
) -> Result<(), Failure> {
    let watcher = inbox.transaction().watch_locks();
    let handler = async {
        code.call(input, Target::Transaction(inbox)).await?;
        if inbox.transaction().has_dropped_begin() {
            let text = "the handler cancelled a pending `begin()`, which rolls back its whole transaction";
            return Err(Failure::new(FailureKind::Handler, text));
        }
        inbox.write_output().await
    };
    let called = watcher.run(limited(spec, handler, cancel)).await;
    classified(called, inbox).await
}

/// Writes the effects that the handler recorded, either in this transaction or `before` it. The handler's
/// timeout applies.
pub(super) async fn write<DB: Store>(
    spec: &HandlerSpec,
    inbox: &mut Inbox<DB>,
    before: Option<&DB::Effects>,
    cancel: Cancel<'_>,
) -> Result<(), Failure> {
    let watcher = inbox.transaction().watch_locks();
    let written = watcher.run(limited(spec, inbox.write(before), cancel)).await;
    classified(written, inbox).await
}

/// Runs `work`, converting a timeout, panic or cancellation into a `Failure`.
pub(super) async fn limited<T>(
    spec: &HandlerSpec,
    work: impl Future<Output = Result<T, Failure>>,
    cancel: Cancel<'_>,
) -> Result<T, Failure> {
    let limit = spec.options.timeout;
    tokio::select! {
        biased;
        outcome = AssertUnwindSafe(work).catch_unwind() => {
            outcome.unwrap_or_else(|panic| Err(panicked(spec, &*panic)))
        }
        () = cancel => Err(cancelled()),
        () = sleep(limit) => {
            let text = format!(
                "the handler {} timed out after {limit:?}; make it faster or raise its `timeout`",
                spec.path
            );
            Err(Failure::new(FailureKind::Handler, text))
        }
    }
}

async fn classified<DB: Store>(result: Result<(), Failure>, inbox: &mut Inbox<DB>) -> Result<(), Failure> {
    match result {
        Ok(()) => Ok(()),
        Err(failure) => Err(inbox.classify(failure).await),
    }
}

/// Runs user code that reads a message, converting an error or panic into text.
pub(super) fn caught<T, E: Into<BoxError>>(read: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(read)) {
        Ok(result) => result.map_err(|error| report(&*error.into())),
        Err(panic) => Err(format!("panicked: {}", panic_text(&*panic))),
    }
}

pub(super) fn cancelled() -> Failure {
    Failure::new(FailureKind::Cancelled, "cancelled before commit")
}

fn panicked(spec: &HandlerSpec, panic: &(dyn Any + Send)) -> Failure {
    let text = format!("the handler {} panicked: {}", spec.path, panic_text(panic));
    Failure::new(FailureKind::Handler, text)
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no panic message")
}
