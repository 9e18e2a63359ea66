//! Prints the logs of long-running commands.

use std::{env, io};

use tracing_subscriber::EnvFilter;

/// Sends logs to standard error, unless the program that embeds the CLI has its own subscriber.
pub(super) fn install() {
    let filter = env::var(EnvFilter::DEFAULT_ENV).ok().filter(|filter| !filter.is_empty());
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        // Reporting that standard error is closed would panic.
        .log_internal_errors(false)
        .with_env_filter(EnvFilter::new(filter.as_deref().unwrap_or("handstamp=info")))
        .with_writer(io::stderr)
        .finish();
    let _already_set = tracing::subscriber::set_global_default(subscriber);
}
