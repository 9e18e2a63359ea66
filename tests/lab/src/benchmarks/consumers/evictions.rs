use anyhow::{Result, anyhow};
use log::{LevelFilter, Log, Metadata};
use tracing_subscriber::EnvFilter;

/// Logs every eviction to standard error. handstamp rate-limits its own message, but librdkafka warns of each one, and
/// the client forwards that to `tracing` if a subscriber listens to `log`.
pub fn log_all() -> Result<()> {
    log::set_logger(&EvictionLogger).map_err(|error| anyhow!("{error}"))?;
    log::set_max_level(LevelFilter::Warn);
    let filter = EnvFilter::new("info,handstamp::librdkafka=debug");
    let subscriber =
        tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr);
    // `init` would also replace the `log` logger if any crate enables that feature.
    tracing::subscriber::set_global_default(subscriber.finish())?;
    Ok(())
}

struct EvictionLogger;

impl Log for EvictionLogger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &log::Record<'_>) {}

    fn flush(&self) {}
}
