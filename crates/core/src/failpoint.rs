//! Named places at which the fault lab kills or freezes a worker.
//!
//! They do nothing without the `failpoints` feature, which `handstamp` does not forward.

use std::pin::pin;

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident = $name:literal,)+) => {
        /// A failpoint between two processing steps.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Point { $($(#[$doc])* $point,)+ }

        impl Point {
            pub const ALL: &'static [Self] = &[$(Self::$point),+];

            /// Returns its name on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Self::$point => $name,)+ }
            }

            pub fn find(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|point| point.name() == name)
            }
        }
    };
}

points! {
    /// The poll thread has received records but not yet sent them to the driver.
    AfterPoll = "after-poll",
    /// A batch is about to open its transaction.
    BeforeBegin = "before-begin",
    /// The transaction is open.
    AfterBegin = "after-begin",
    /// The key has been claimed or found to be a duplicate.
    AfterClaim = "after-claim",
    /// The handler has written its effects but not returned. Only the fault lab's handlers reach this point.
    InHandler = "in-handler",
    /// The handler has returned, and the progress is not yet written.
    BeforeGuard = "before-guard",
    /// COMMIT is about to be sent.
    BeforeCommit = "before-commit",
    /// COMMIT has been sent, and the response is pending.
    CommitSent = "commit-sent",
    /// The database has responded to COMMIT.
    AfterCommit = "after-commit",
    /// Offsets are about to be committed to Kafka.
    BeforeOffsetCommit = "before-offset-commit",
    /// Kafka has responded to the offset commit.
    AfterOffsetCommit = "after-offset-commit",
    /// In the partition assignment callback.
    InAssignment = "in-assignment",
    /// In the partition revocation callback, before the drain.
    InRevocation = "in-revocation",
    /// In the partition revocation callback, after the drain.
    AfterDrain = "after-drain",
    /// A dead letter is written, and not yet committed.
    InDeadLetter = "in-dead-letter",
    /// The worker is about to save progress outside a message's transaction.
    InProgressSave = "in-progress-save",
}

static HOOK: std::sync::OnceLock<fn(Point)> = std::sync::OnceLock::new();

/// Calls `hook` at every point. Only the first hook is kept.
#[cfg(feature = "failpoints")]
pub fn on_reach(hook: fn(Point)) {
    let _first_wins = HOOK.set(hook);
}

/// Calls the hook for `point`, if one is installed.
#[inline]
pub fn reached(point: Point) {
    if cfg!(feature = "failpoints")
        && let Some(hook) = HOOK.get()
    {
        hook(point);
    }
}

/// Runs a future, and triggers `point` after its first poll.
pub async fn sent<F: Future>(point: Point, future: F) -> F::Output {
    let (mut future, mut point) = (pin!(future), Some(point));
    std::future::poll_fn(|context| {
        let polled = future.as_mut().poll(context);
        if let Some(point) = point.take() {
            reached(point);
        }
        polled
    })
    .await
}
