//! Waiting for something to become true.

use std::fmt;
use std::panic::Location;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

/// A count that has not reached its target.
#[derive(Debug)]
struct Unreached {
    found: i128,
    wanted: i128,
}

impl fmt::Display for Unreached {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the count is {}, not {}", self.found, self.wanted)
    }
}

impl std::error::Error for Unreached {}

/// Checks a count in a probe of [`eventually`], which keeps waiting while the count approaches its target.
///
/// # Errors
/// If the two differ. The probe may add context.
pub fn reached<N: TryInto<i128, Error: fmt::Debug>>(found: N, wanted: N) -> anyhow::Result<()> {
    let [found, wanted]: [i128; 2] = [found, wanted].map(|count| count.try_into().expect("a count fits"));
    if found == wanted { Ok(()) } else { Err(Unreached { found, wanted }.into()) }
}

/// Polls until the probe returns `Ok`, and panics with its last error after `within` without progress.
///
/// Progress means that a count given to [`reached`] is closer to its target than ever before.
///
/// ```
/// # use std::time::Duration;
/// # use handstamp_tests::{eventually, reached};
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// # async fn balance() -> i64 { 5 }
/// eventually(Duration::from_secs(10), async || reached(balance().await, 5)).await;
/// # }
/// ```
#[track_caller]
pub fn eventually<T>(
    within: Duration,
    mut probe: impl AsyncFnMut() -> anyhow::Result<T>,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let mut deadline = Instant::now() + within;
        let mut closest = u128::MAX;
        let mut last = None;
        while Instant::now() < deadline {
            let started = Instant::now();
            match timeout_at(deadline, probe()).await {
                Ok(Ok(value)) => return value,
                Ok(Err(error)) => {
                    if let Some(count) = error.downcast_ref::<Unreached>()
                        && count.found.abs_diff(count.wanted) < closest
                    {
                        closest = count.found.abs_diff(count.wanted);
                        deadline = Instant::now() + within;
                    }
                    last = Some(error);
                }
                Err(_) => break,
            }
            // An expensive probe must not starve the worker that shares its thread.
            sleep((started.elapsed() * 5).clamp(Duration::from_millis(20), Duration::from_millis(500))).await;
        }
        match last {
            Some(error) => panic!("no progress for {within:?} at {caller}: {error:#}"),
            None => panic!("waited {within:?} at {caller}: the probe never completed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use anyhow::{Context, bail, ensure};

    use super::*;

    #[tokio::test]
    async fn the_first_success_is_returned() {
        let mut asked = 0;
        let answer = eventually(Duration::from_secs(10), async || {
            asked += 1;
            ensure!(asked == 3, "asked {asked} times");
            Ok(asked)
        })
        .await;
        assert_eq!(answer, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn progress_extends_the_wait() {
        let started = Instant::now();
        eventually(Duration::from_secs(2), async || {
            reached(started.elapsed().as_secs(), 20).context("seconds")
        })
        .await;
        assert_eq!(started.elapsed().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "no progress for 3s")]
    async fn a_count_that_only_fluctuates_is_no_progress() {
        let started = Instant::now();
        eventually(Duration::from_secs(3), async || {
            let seconds = started.elapsed().as_secs();
            assert!(seconds < 5, "still waiting");
            reached(seconds % 2, 20)
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "the balance is 3, not 5")]
    async fn the_last_error_is_reported() {
        eventually::<()>(Duration::from_millis(50), async || bail!("the balance is 3, not 5")).await;
    }

    #[tokio::test]
    #[should_panic(expected = "the probe never completed")]
    async fn a_probe_that_hangs_does_not_hang_the_test() {
        eventually::<()>(Duration::from_millis(50), async || pending().await).await;
    }
}
