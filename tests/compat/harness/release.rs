//! The releases whose databases the current version must open.

use std::path::{Path, PathBuf};

/// A release with a folder in `released`. Later releases compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// Schema 14.
    V0_1_0,
    /// Schema 22. Adds queues, sinks, formats and canonical fingerprints.
    V0_1_1,
    /// Schema 28. Adds scheduled retries, rescued messages, pauses, readers and the application's outbox.
    V0_1_2,
    /// Schema 34. Adds timers, typed jobs, requests, a bookmark per group, erasure and the outbox's route.
    V0_1_3,
    /// Schema 44. Adds job keys, schedules, rate limits and the callers of replies.
    V0_1_4,
    /// Schema 48. Adds jobs and events from SQL.
    V0_1_5,
    /// Schema 51. Adds failure jobs, and the status and cancellation of a job.
    V0_1_6,
    /// Schema 57. Adds switches and imported ids.
    V0_1_7,
    /// Schema 74. Every dead letter can hold its key, and a job's id is not reused.
    V0_2_0,
    /// Schema 89. Adds tenants, repairs, final answers, slowdowns and the build that parked a message.
    V0_3_0,
}

/// Declares a test for each release from the given one on, which calls `$test(release, arguments…)`.
#[allow(unused_macros, reason = "only the suite tests every release")]
macro_rules! release_tests {
    (since V0_1_0: $($call:tt)*) => {
        release_tests!(v0_1_0 = V0_1_0: $($call)*);
        release_tests!(since V0_1_1: $($call)*);
    };
    (since V0_1_1: $($call:tt)*) => {
        release_tests!(v0_1_1 = V0_1_1: $($call)*);
        release_tests!(since V0_1_2: $($call)*);
    };
    (since V0_1_2: $($call:tt)*) => {
        release_tests!(v0_1_2 = V0_1_2: $($call)*);
        release_tests!(since V0_1_3: $($call)*);
    };
    (since V0_1_3: $($call:tt)*) => {
        release_tests!(v0_1_3 = V0_1_3: $($call)*);
        release_tests!(since V0_1_4: $($call)*);
    };
    (since V0_1_4: $($call:tt)*) => {
        release_tests!(v0_1_4 = V0_1_4: $($call)*);
        release_tests!(since V0_1_5: $($call)*);
    };
    (since V0_1_5: $($call:tt)*) => {
        release_tests!(v0_1_5 = V0_1_5: $($call)*);
        release_tests!(since V0_1_6: $($call)*);
    };
    (since V0_1_6: $($call:tt)*) => {
        release_tests!(v0_1_6 = V0_1_6: $($call)*);
        release_tests!(since V0_1_7: $($call)*);
    };
    (since V0_1_7: $($call:tt)*) => {
        release_tests!(v0_1_7 = V0_1_7: $($call)*);
        release_tests!(since V0_2_0: $($call)*);
    };
    (since V0_2_0: $($call:tt)*) => {
        release_tests!(v0_2_0 = V0_2_0: $($call)*);
        release_tests!(since V0_3_0: $($call)*);
    };
    (since V0_3_0: $($call:tt)*) => {
        release_tests!(v0_3_0 = V0_3_0: $($call)*);
    };
    ($name:ident = $release:ident: $test:path $(, $argument:expr)*) => {
        #[tokio::test]
        async fn $name() {
            Box::pin($test(crate::harness::release::Release::$release $(, $argument)*)).await;
        }
    };
}

impl Release {
    pub const ALL: [Self; 10] = [
        Self::V0_1_0,
        Self::V0_1_1,
        Self::V0_1_2,
        Self::V0_1_3,
        Self::V0_1_4,
        Self::V0_1_5,
        Self::V0_1_6,
        Self::V0_1_7,
        Self::V0_2_0,
        Self::V0_3_0,
    ];

    pub const LATEST: Self = Self::ALL[Self::ALL.len() - 1];

    pub fn version(self) -> String {
        format!("{self:?}").trim_start_matches('V').replace('_', ".")
    }

    /// Returns the path of a file recorded from this release.
    pub fn file(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(self.version()).join(name)
    }
}
