//! Blocking calls to librdkafka.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Runs blocking work on a thread of its own. A runtime's shutdown waits for `spawn_blocking`, so a request to a silent
/// broker would keep the process from exiting.
///
/// # Panics
/// The task panics if `work` does, or if no thread can be started.
pub fn spawn_detached<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let (sender, result) = oneshot::channel();
    let thread =
        std::thread::Builder::new().spawn(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work)))));
    tokio::spawn(async move {
        thread.expect("a thread can be started");
        result.await.expect("the thread sends its result").unwrap_or_else(|panic| resume_unwind(panic))
    })
}
