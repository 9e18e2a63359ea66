//! Lets a message that may crash the process run with no other batch beside it, so that a crash is attributed to it alone.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::Either;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use handstamp_flow::MAX_ISOLATION;

/// A crash ends every handler of every worker in the process, so they all share one gate.
static GATE: RwLock<()> = RwLock::const_new(());

/// A batch's permission to run.
pub(crate) struct Permit {
    _guard: Either<RwLockWriteGuard<'static, ()>, RwLockReadGuard<'static, ()>>,
}

impl Permit {
    /// Waits until the batch may run, either `alone` or beside others that are not suspect.
    pub(crate) async fn acquire(alone: bool) -> Self {
        Self {
            _guard: if alone { Either::Left(GATE.write().await) } else { Either::Right(GATE.read().await) },
        }
    }

    /// Runs a batch. A stored message may take hours, so after a minute the batch stops keeping others waiting, as soon as
    /// `leave` completes.
    pub(crate) async fn run<T>(self, batch: impl Future<Output = T>, leave: impl Future<Output = ()>) -> T {
        let mut batch = pin!(batch);
        let leave = async {
            tokio::time::sleep(Duration::from(MAX_ISOLATION)).await;
            leave.await;
        };
        tokio::select! {
            biased;
            ended = &mut batch => return ended,
            () = leave => drop(self),
        }
        batch.await
    }
}
