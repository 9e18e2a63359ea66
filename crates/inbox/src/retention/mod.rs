//! Key retention and pruning.

pub mod days;
pub mod expiry;
mod horizon;
mod lease;
pub mod lookup;
mod pass;
pub mod reapply;
mod redelivery;
pub mod result_erasure;
pub mod results;
pub mod sweep;
mod throttle;
mod topics;
mod window;

use sqlx::Pool;

pub use self::days::pass::{DayPass, count_days};
pub use self::horizon::Horizon;
pub use self::lease::LeaseRefusal;
pub use self::pass::{Pass, Step, SweepLease, SweepReport};
pub use self::redelivery::{MARGIN, redelivery, sources};
pub use self::sweep::{Batch, Sweep, count};
pub use self::throttle::SweepThrottle;
pub use self::topics::{LONGEST_OUTAGE, offsets_expire, outlasted};
pub use self::window::Window;
use crate::consumers::pruning::{self, CatchUpStatus, SweepRecord};
use crate::consumers::queues;
use crate::db::{ConsumerId, acquire};
use crate::failure::Failure;
use crate::keys::{self, ProcessedAt};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::backlog;

/// Records a consumer's retention window. `None` retains keys indefinitely.
pub async fn declare<DB: TransactionStore>(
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
    pruning::declare_window::<DB>(transaction.connection(), consumer, seconds).await?;
    transaction.commit().await
}

/// Records a handler's `retention`. Unlimited retention needs no record, unless it replaces an earlier limit.
pub async fn declare_option<DB: TransactionStore>(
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
pub async fn record<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<SweepRecord>, Failure> {
    let mut connection = acquire(pool).await?;
    pruning::sweep_record::<DB>(&mut connection, consumer).await
}

/// Reads the database's clock, which timestamps keys.
pub async fn now<DB: TransactionStore>(pool: &Pool<DB>) -> Result<ProcessedAt, Failure> {
    let mut connection = acquire(pool).await?;
    keys::now::<DB>(&mut connection).await
}

/// Computes a consumer's current retention cutoff. `unread` lists partitions that have no progress row yet.
pub async fn horizon<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    window: Window,
    unread: Vec<CatchUpStatus>,
) -> Result<Horizon, Failure> {
    let mut connection = acquire(pool).await?;
    // Read the clock first, so that it caps the catch-up times read afterwards.
    let now = keys::now::<DB>(&mut connection).await?;
    let mut statuses = pruning::catch_up_status::<DB>(&mut connection, consumer).await?;
    statuses.extend(unread);
    drop(connection);
    statuses.extend(queues::list(pool, consumer).await?.into_iter().map(CatchUpStatus::from));
    // Stored messages hold back the cutoff too: they are still unprocessed, and may duplicate an applied event.
    let waiting = backlog::stored(pool, consumer).await?.oldest;
    let now = waiting.map_or(now, |oldest| now.before(now.unix().saturating_sub(oldest).max(0)));
    Ok(Horizon::of(now, window, &statuses))
}
