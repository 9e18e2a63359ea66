use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::instance::HandlerInstance;
use crate::api::spec::{Input, Target};
use crate::api::{HandlerSpec, Inbox, Store, hook};
use crate::failure::{CancelCause, Failure, FailureKind, Panicked, report};
use crate::transaction::SharedPool;
use handstamp_core::error::BoxError;
use handstamp_core::message::Message;

/// A poll that takes this long has blocked its thread. A busy machine delays one by less.
const BLOCKING_POLL: Duration = Duration::from_secs(1);

/// Completes when the batch is cancelled.
pub(super) type Cancel<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// The part of a transaction that belongs to the handler.
pub(crate) struct Work<'a, DB: Store> {
    pub(super) handler: &'a HandlerInstance<DB>,
    pub(super) step: HandlerStep<'a, DB>,
    /// Whether the step runs in a savepoint, whose release removes those that the handler leaves.
    pub(super) has_savepoint: bool,
}

pub(super) enum HandlerStep<'a, DB: Store> {
    Call(Input),
    /// Writes the effects that the handler recorded in this transaction, or the given ones from before it.
    Write(&'a [&'a DB::Effects]),
}

impl<DB: Store> Work<'_, DB> {
    /// Runs the step, inside the handler's hook if it concerns one `message`. A timeout or `cancel` drops only the
    /// handler's future; the caller still owns the transaction.
    pub(super) async fn run(
        self,
        message: Option<&Message>,
        inbox: &mut Inbox<DB>,
        cancel: Cancel<'_>,
    ) -> Result<(), Failure> {
        let (handler, watcher) = (self.handler, inbox.transaction().watch_locks());
        let has_savepoint = self.has_savepoint;
        let work = async {
            if has_savepoint {
                run_script(inbox, "SAVEPOINT handstamp_call").await?;
            }
            match handler.code.hook().zip(message) {
                Some((hook, message)) => hook::run(hook, message, handler.code.needs(), self, inbox)
                    .await
                    .and_then(|()| is_intact(inbox)),
                None => self.run_bare(inbox).await,
            }?;
            if has_savepoint { run_script(inbox, "RELEASE handstamp_call").await } else { Ok(()) }
        };
        let ended = watcher.run(limited(&handler.spec, work, cancel)).await;
        classified(ended, inbox).await
    }

    async fn run_bare(self, inbox: &mut Inbox<DB>) -> Result<(), Failure> {
        is_intact(inbox)?;
        match self.step {
            HandlerStep::Write(before) => inbox.write(before).await,
            HandlerStep::Call(input) => {
                let reply = self.handler.code.call(input, Target::Transaction(inbox)).await?;
                is_intact(inbox)?;
                inbox.write_output(reply).await?;
                // Recorded statements must run under the settings that the hook made for their message.
                if self.handler.spec.has_hook { Box::pin(inbox.write(&[])).await } else { Ok(()) }
            }
        }
    }
}

impl<DB: Store> hook::Hooked<DB> for Work<'_, DB> {
    fn run<'a>(self: Box<Self>, inbox: &'a mut Inbox<DB>) -> BoxFuture<'a, Result<(), Failure>>
    where
        Self: 'a,
    {
        let spec = &self.handler.spec;
        let ended = AssertUnwindSafe(self.run_bare(inbox)).catch_unwind();
        Box::pin(ended.map(|ended| ended.unwrap_or_else(|panic| Err(panicked(spec, &*panic)))))
    }
}

async fn run_script<DB: Store>(inbox: &mut Inbox<DB>, script: &'static str) -> Result<(), Failure> {
    Box::pin(DB::run_script(inbox, script)).await.map_err(Failure::from_handler)
}

fn is_intact<DB: Store>(inbox: &mut Inbox<DB>) -> Result<(), Failure> {
    if inbox.transaction().has_dropped_begin() {
        let text = "the handler cancelled a pending `begin()`, which rolls back its whole transaction";
        return Err(Failure::new(FailureKind::Handler, text));
    }
    Ok(())
}

/// Runs `work` in a transaction, converting a timeout, panic or cancellation into a `Failure`.
pub(super) async fn limited<T>(
    spec: &HandlerSpec,
    work: impl Future<Output = Result<T, Failure>>,
    cancel: Cancel<'_>,
) -> Result<T, Failure> {
    limited_by(spec, spec.expiry, work, cancel).await
}

/// Like [`limited`], for an external call. Its result counts whenever it arrives.
pub(super) async fn limited_outside<T>(
    spec: &HandlerSpec,
    work: impl Future<Output = Result<T, Failure>>,
    cancel: Cancel<'_>,
) -> Result<T, Failure> {
    limited_by(spec, Duration::MAX, work, cancel).await
}

/// No timer can interrupt `work` while it blocks its thread. If it returns after `expiry`, the server has ended its transaction.
async fn limited_by<T>(
    spec: &HandlerSpec,
    expiry: Duration,
    work: impl Future<Output = Result<T, Failure>>,
    cancel: Cancel<'_>,
) -> Result<T, Failure> {
    let (mut work, mut longest_poll) = (pin!(AssertUnwindSafe(work).catch_unwind()), Duration::ZERO);
    let started = Instant::now();
    let timed = poll_fn(|context| {
        let polled_at = Instant::now();
        let polled = work.as_mut().poll(context);
        longest_poll = longest_poll.max(polled_at.elapsed());
        polled
    });
    let outcome = tokio::select! {
        biased;
        outcome = timed => Some(outcome),
        () = cancel => return Err(cancelled()),
        () = sleep(spec.options.timeout) => None,
    };
    let blocked = Some(longest_poll).filter(|poll| *poll >= BLOCKING_POLL);
    match outcome {
        Some(Err(panic)) => Err(panicked(spec, &*panic)),
        Some(Ok(result)) if blocked.is_none() || started.elapsed() < expiry => result,
        _ => Err(timed_out(spec, blocked, started.elapsed())),
    }
}

fn timed_out(spec: &HandlerSpec, blocked: Option<Duration>, elapsed: Duration) -> Failure {
    let delay = elapsed.saturating_sub(spec.options.timeout);
    let advice = if let Some(blocked) = blocked {
        format!(
            ", and blocked its thread for {:.1} s; move blocking code to `tokio::task::spawn_blocking`, or raise its `timeout`",
            blocked.as_secs_f64()
        )
    } else if delay >= BLOCKING_POLL {
        format!(
            ", while its runtime stood still for at least {:.1} s; look for another task that blocks its thread",
            delay.as_secs_f64()
        )
    } else if SharedPool::current().is_some_and(|pool| pool.is_full()) {
        ", while the pool had no free connection; if it waited for one, use the handler's own connection or \
         raise `max_connections`, and otherwise make it faster or raise its `timeout`"
            .to_owned()
    } else {
        "; make it faster or raise its `timeout`".to_owned()
    };
    let text = format!("the handler {} timed out after {:?}{advice}", spec.path, spec.options.timeout);
    Failure::new(FailureKind::Handler, text)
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
    Failure::cancelled(CancelCause::Interrupted, "cancelled before commit")
}

fn panicked(spec: &HandlerSpec, panic: &(dyn Any + Send)) -> Failure {
    let text = format!("the handler {} panicked: {}", spec.path, panic_text(panic));
    Failure::new(FailureKind::Handler, Panicked(text))
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no panic message")
}
