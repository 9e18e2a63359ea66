//! The shutdown signal.

use std::pin::Pin;

use crate::error::WorkerError;
use handstamp_ops::signal::termination_signal;

/// Resolves when the user wants a worker to stop.
pub(super) type Signal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Resolves when the user's signal does, else at SIGTERM or Ctrl-C.
pub(super) async fn wait(signal: Option<Signal>) -> Result<(), WorkerError> {
    match signal {
        Some(signal) => {
            signal.await;
            Ok(())
        }
        None => termination_signal().await.map_err(|error| {
            WorkerError::Configuration(format!(
                "cannot listen for signals ({error}): call `.with_graceful_shutdown(…)` with your own \
                 shutdown signal"
            ))
        }),
    }
}
