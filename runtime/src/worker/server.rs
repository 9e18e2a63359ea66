//! A server that starts and stops together with a worker.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::warn;

use crate::context::{StopSignal, stopped};
use crate::error::WorkerError;
use handstamp_core::error::BoxError;

/// A future that completes when the server passed to [`WorkerBuilder::run_with`](crate::WorkerBuilder::run_with) should
/// stop.
#[must_use = "pass it to the server's graceful shutdown"]
pub struct Shutdown(BoxFuture<'static, ()>);

impl Future for Shutdown {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(context)
    }
}

impl fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shutdown").finish_non_exhaustive()
    }
}

/// A locked database must not keep the server from answering a liveness probe, which usually allows 30 seconds.
const GATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds back a server until it is dropped.
pub(super) type ServerGate = oneshot::Sender<()>;

/// A running server. Dropping it tells the server to stop.
pub(super) struct Server {
    task: JoinHandle<Result<(), WorkerError>>,
    stop: StopSignal,
    pub(super) gate: Option<ServerGate>,
}

impl Server {
    pub(super) fn spawn<F, E>(start: impl FnOnce(Shutdown) -> F) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send + 'static>,
        E: Into<BoxError>,
    {
        let stop = StopSignal::default();
        let serving = start(Shutdown(Box::pin(stopped(stop.subscribe())))).into_future();
        let (gate, opened) = oneshot::channel::<()>();
        let task = tokio::spawn(async {
            let _dropped = timeout(GATE_TIMEOUT, opened).await;
            serving.await.map_err(|error| WorkerError::Server(error.into()))
        });
        Self { task, stop, gate: Some(gate) }
    }

    /// Completes when the server ends. Do not use the server afterwards.
    pub(super) async fn ended(&mut self) -> Result<(), WorkerError> {
        (&mut self.task).await.unwrap_or_else(|panic| Err(WorkerError::Server(panic.into())))
    }

    pub(super) async fn stop(mut self, grace: Duration) -> Result<(), WorkerError> {
        self.stop.send();
        timeout(grace, self.ended()).await.unwrap_or_else(|_| {
            warn!("the server still has open requests after {grace:?}; no longer waiting for them");
            self.task.abort();
            Ok(())
        })
    }
}
