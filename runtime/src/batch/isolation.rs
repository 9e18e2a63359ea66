//! Lets a message that may crash the process run with no other batch beside it, so that a crash is attributed to it alone.
//!
//! [`IsolationBudget`] limits the delay for other batches.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::Either;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

use super::{BatchResult, CrashStore};
use handstamp_core::source::async_trait;
use handstamp_flow::IsolationBudget;
use handstamp_inbox::failure::Failure;

/// A crash ends every handler of every worker in the process, so they all share one gate.
static GATE: RwLock<()> = RwLock::const_new(());

/// Lasts for as long as any suspect waits or runs.
struct Isolation {
    ends: Instant,
    places: Semaphore,
    budget: Mutex<IsolationBudget>,
}

/// A batch that should run alone. It marks its messages according to whether it does.
pub(super) struct Suspect<'a> {
    crashes: &'a dyn CrashStore,
    isolation: Arc<Isolation>,
    /// Locked during a write, so that an earlier mark cannot replace a later one.
    is_alone: tokio::sync::Mutex<bool>,
}

impl<'a> Suspect<'a> {
    pub(super) fn new(crashes: &'a dyn CrashStore) -> Self {
        static CURRENT: Mutex<Weak<Isolation>> = Mutex::new(Weak::new());

        let mut current = CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
        let isolation = current.upgrade().unwrap_or_else(|| {
            let budget = IsolationBudget::default();
            let ends = Instant::now() + Duration::from(IsolationBudget::TIME_ALONE);
            Arc::new(Isolation { ends, places: Semaphore::new(budget.places()), budget: Mutex::new(budget) })
        });
        *current = Arc::downgrade(&isolation);
        Self { crashes, isolation, is_alone: false.into() }
    }
}

#[async_trait]
impl CrashStore for Suspect<'_> {
    async fn mark(&self) -> Result<(), Failure> {
        let is_alone = self.is_alone.lock().await;
        if *is_alone { self.crashes.mark().await } else { self.crashes.mark_beside_others().await }
    }

    async fn unmark(&self, result: &BatchResult) -> Result<(), Failure> {
        let _writing = self.is_alone.lock().await;
        self.crashes.unmark(result).await
    }

    async fn excuse(&self) -> Result<(), Failure> {
        self.crashes.excuse().await
    }

    fn is_isolated(&self) -> bool {
        true
    }
}

/// A batch's permission to run.
pub(super) struct Permit<'a> {
    gate: Either<RwLockWriteGuard<'static, ()>, RwLockReadGuard<'static, ()>>,
    suspect: Option<(&'a Suspect<'a>, SemaphorePermit<'a>)>,
}

impl<'a> Permit<'a> {
    /// Waits until the batch has its `slot` and may run. A suspect takes no slot while it waits for a place.
    pub(super) async fn acquire<S>(
        suspect: Option<&'a Suspect<'a>>,
        slot: impl Future<Output = S>,
    ) -> (S, Self) {
        let Some(suspect) = suspect else {
            return (slot.await, Self { gate: Either::Right(GATE.read().await), suspect: None });
        };
        if suspect.crashes.must_stay_alone() {
            *suspect.is_alone.lock().await = true;
            return (slot.await, Self { gate: Either::Left(GATE.write().await), suspect: None });
        }
        let (place, slot) = (suspect.isolation.places.acquire().await.ok(), slot.await);
        let alone = tokio::select! {
            biased;
            () = sleep_until(suspect.isolation.ends) => None,
            alone = GATE.write() => Some(alone),
        };
        *suspect.is_alone.lock().await = alone.is_some();
        let gate =
            if let Some(alone) = alone { Either::Left(alone) } else { Either::Right(GATE.read().await) };
        (slot, Self { gate, suspect: Some(suspect).zip(place) })
    }

    /// Runs a batch. It may take hours, so after a minute it keeps no other waiting, unless it must stay alone.
    pub(super) async fn run<T>(self, batch: impl Future<Output = T>) -> T {
        let Self { gate, suspect } = self;
        if let (Either::Left(_), None) = (&gate, &suspect) {
            return batch.await;
        }
        let (mut batch, (suspect, place)) = (pin!(batch), suspect.unzip());
        let leave = async move {
            let (overdue, mut gate) = (sleep(IsolationBudget::MAX_BLOCKING.into()), Some(gate));
            if let Some(suspect) = suspect {
                sleep_until(suspect.isolation.ends).await;
                let mut is_alone = suspect.is_alone.lock().await;
                if std::mem::take(&mut *is_alone) {
                    suspect.crashes.end_isolation().await;
                }
                drop(gate.take());
            }
            overdue.await;
            drop((gate, place));
        };
        let ended = tokio::select! {
            biased;
            ended = &mut batch => Some(ended),
            () = leave => None,
        };
        if let Some(Suspect { isolation, .. }) = suspect {
            let added = isolation.budget.lock().unwrap_or_else(PoisonError::into_inner).survived();
            isolation.places.add_permits(added);
        }
        if let Some(ended) = ended { ended } else { batch.await }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures_util::future::join_all;

    use super::*;

    /// Counts the marks that would blame a message alone. The flag says whether it must stay alone.
    #[derive(Default)]
    struct Marks(AtomicUsize, bool);

    #[async_trait]
    impl CrashStore for Marks {
        fn must_stay_alone(&self) -> bool {
            self.1
        }

        async fn mark(&self) -> Result<(), Failure> {
            self.0.fetch_add(1, Relaxed);
            Ok(())
        }

        async fn mark_beside_others(&self) -> Result<(), Failure> {
            Ok(())
        }

        async fn unmark(&self, _: &BatchResult) -> Result<(), Failure> {
            Ok(())
        }

        async fn excuse(&self) -> Result<(), Failure> {
            Ok(())
        }

        fn is_isolated(&self) -> bool {
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hundreds_of_suspects_delay_another_handler_for_a_minute_in_all() {
        let (marks, started) = (Marks::default(), Instant::now());
        let suspects = join_all((0..499).map(|_| async {
            let suspect = Suspect::new(&marks);
            let ((), permit) = Permit::acquire(Some(&suspect), async {}).await;
            suspect.mark().await.unwrap();
            permit.run(sleep(Duration::from_secs(11))).await;
        }));
        let other = async {
            for _ in 0..100 {
                sleep(Duration::from_millis(1)).await;
                Permit::acquire(None, async {}).await.1.run(async {}).await;
            }
            started.elapsed()
        };
        assert_eq!(tokio::join!(suspects, other).1.as_secs(), 60);
        assert_eq!(marks.0.load(Relaxed), 6);
        assert_eq!(started.elapsed().as_secs() / 60, 4);

        let (marks, started) = (Marks(AtomicUsize::new(0), true), Instant::now());
        let record = Suspect::new(&marks);
        let ((), permit) = Permit::acquire(Some(&record), async {}).await;
        let other = async { Permit::acquire(None, async {}).await.1.run(async { started.elapsed() }).await };
        assert_eq!(tokio::join!(permit.run(sleep(Duration::from_secs(90))), other).1.as_secs(), 90);
    }
}
