//! Blocking calls to librdkafka.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

/// A result without its type, so that the code of the thread and the task is compiled once.
type AnyOutput = Box<dyn Any + Send>;

/// The result of [`spawn_detached`]. The work continues if this is dropped.
pub struct Detached<T> {
    task: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for Detached<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = Pin::new(&mut self.task).poll(context);
        output.map_ok(|output| *output.downcast::<T>().expect("the work returns this type"))
    }
}

/// Runs blocking work on a thread of its own. A runtime's shutdown waits for `spawn_blocking`, so a request to a silent
/// broker would keep the process from exiting.
///
/// # Panics
/// The task panics if `work` does, or if no thread can be started.
pub fn spawn_detached<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Detached<T> {
    Detached { task: spawn(Box::new(move || Box::new(work()) as AnyOutput)), output: PhantomData }
}

fn spawn(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    let (sender, result) = oneshot::channel();
    let thread =
        std::thread::Builder::new().spawn(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work)))));
    tokio::spawn(async move {
        thread.expect("a thread can be started");
        result.await.expect("the thread sends its result").unwrap_or_else(|panic| resume_unwind(panic))
    })
}
