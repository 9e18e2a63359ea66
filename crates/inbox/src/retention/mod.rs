//! Key retention and pruning.

mod days;
mod horizon;
mod lease;
mod pass;
mod redelivery;
mod sweep;
mod throttle;
mod topics;
mod window;

use sqlx::Pool;

use crate::failure::Failure;
use crate::store::consumers::ConsumerId;
use crate::store::inbox_stats;
use crate::store::retention::{self, CatchUpStatus, SweepRecord};
use crate::store::sweep::ProcessedAt;
use crate::store::transaction::{HOUSEKEEPING, Transaction, acquire};
use crate::store::{self, Store, queues};

pub use days::DayPass;
pub use days::count_days;
pub use horizon::Horizon;
pub use lease::LeaseRefusal;
pub use pass::{Pass, Step, SweepLease, SweepReport};
pub use redelivery::{MARGIN, redelivery, sources};
pub use sweep::{Batch, Sweep, count};
pub use throttle::SweepThrottle;
pub use topics::LONGEST_OUTAGE;
pub use topics::offsets_expire;
pub use topics::{RetentionCheck, SourceRetention, evaluate};
pub use window::Window;

/// Records a consumer's retention window. `None` retains keys indefinitely.
///
/// # Errors
/// Fails with `Environment` or `CommitUnknown` on a database error.
pub async fn declare<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    window: Option<Window>,
) -> Result<(), Failure> {
    // Skip a redundant write, which would wait for a running sweep's row lock.
    let seconds = window.map(Window::seconds);
    if record(pool, consumer).await?.is_some_and(|record| record.window == seconds) {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    retention::declare_window::<DB>(transaction.connection(), consumer, seconds).await?;
    transaction.commit().await
}

/// Records a handler's `retention`. Unlimited retention needs no record, unless it replaces an earlier limit.
pub async fn declare_option<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    retention: Option<std::time::Duration>,
) -> Result<(), Failure> {
    let window = retention.map(Window::new).transpose()?;
    if window.is_some() || record(pool, consumer).await?.is_some() {
        declare(pool, consumer, window).await?;
    }
    Ok(())
}

/// Reads a consumer's sweep record.
///
/// # Errors
/// Fails with `Environment` on a database error.
pub async fn record<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<SweepRecord>, Failure> {
    let mut connection = acquire(pool).await?;
    retention::sweep_record::<DB>(&mut connection, consumer).await
}

/// Reads the database's clock, which timestamps keys.
///
/// # Errors
/// Fails with `Environment` on a database error.
pub async fn now<DB: Store>(pool: &Pool<DB>) -> Result<ProcessedAt, Failure> {
    let mut connection = acquire(pool).await?;
    store::sweep::now::<DB>(&mut connection).await
}

/// Computes a consumer's current retention cutoff. `unread` lists partitions that have no progress row yet.
///
/// # Errors
/// Fails with `Environment` on a database error.
pub async fn horizon<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    window: Window,
    unread: Vec<CatchUpStatus>,
) -> Result<Horizon, Failure> {
    let mut connection = acquire(pool).await?;
    // Read the clock first, so that it caps the catch-up times read afterwards.
    let now = store::sweep::now::<DB>(&mut connection).await?;
    let mut statuses = retention::catch_up_status::<DB>(&mut connection, consumer).await?;
    statuses.extend(unread);
    drop(connection);
    statuses.extend(queues::list(pool, consumer).await?.into_iter().map(CatchUpStatus::from));
    // Stored messages hold back the cutoff too: they are still unprocessed, and may duplicate an applied event.
    let waiting = inbox_stats::stored(pool, consumer).await?.oldest;
    let now = waiting.map_or(now, |oldest| now.before(now.unix().saturating_sub(oldest).max(0)));
    Ok(Horizon::of(now, window, &statuses))
}
