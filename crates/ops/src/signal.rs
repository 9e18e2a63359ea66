//! Waits for SIGTERM or Ctrl-C.

/// How long a shutdown may take after the grace period. The manual tells users to allow 5 seconds, which includes the exit.
pub const CLOSING_TIME: std::time::Duration = std::time::Duration::from_secs(4);

#[cfg(unix)]
pub async fn termination_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted,
    }
}

#[cfg(not(unix))]
pub async fn termination_signal() -> std::io::Result<()> {
    tokio::signal::ctrl_c().await
}
