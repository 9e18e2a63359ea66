//! The releases that the current version must stay compatible with.

use std::path::{Path, PathBuf};

/// A release, named after its commit, with an `R` before a leading digit. Later releases compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// Schema 14.
    Ac3c584,
    /// Schema 22. Adds queues, sinks, formats and canonical fingerprints.
    E0707f4,
    /// Schema 28. Adds scheduled retries, rescued messages, pauses, readers and the application's outbox.
    R66e19139,
    /// Schema 34. Adds timers, typed jobs, requests, a bookmark per group, erasure and the outbox's route.
    R2620d379,
    /// Schema 44. Adds job keys, schedules, rate limits and the callers of replies.
    R67942deb,
}

/// Declares a test for each release from the given one on, which calls `$test(release, arguments…)`.
#[allow(unused_macros, reason = "the recorder takes its release from the environment")]
macro_rules! release_tests {
    (since Ac3c584: $($call:tt)*) => {
        release_tests!(ac3c584 = Ac3c584: $($call)*);
        release_tests!(since E0707f4: $($call)*);
    };
    (since E0707f4: $($call:tt)*) => {
        release_tests!(e0707f4 = E0707f4: $($call)*);
        release_tests!(since R66e19139: $($call)*);
    };
    (since R66e19139: $($call:tt)*) => {
        release_tests!(r66e19139 = R66e19139: $($call)*);
        release_tests!(since R2620d379: $($call)*);
    };
    (since R2620d379: $($call:tt)*) => {
        release_tests!(r2620d379 = R2620d379: $($call)*);
        release_tests!(since R67942deb: $($call)*);
    };
    (since R67942deb: $($call:tt)*) => {
        release_tests!(r67942deb = R67942deb: $($call)*);
    };
    ($name:ident = $release:ident: $test:path $(, $argument:expr)*) => {
        #[tokio::test]
        async fn $name() {
            Box::pin($test(crate::harness::release::Release::$release $(, $argument)*)).await;
        }
    };
}

impl Release {
    pub const ALL: [Self; 5] =
        [Self::Ac3c584, Self::E0707f4, Self::R66e19139, Self::R2620d379, Self::R67942deb];

    pub fn commit(self) -> String {
        self.module().trim_start_matches('r').to_owned()
    }

    /// Returns the name of its module in `src/api`.
    pub fn module(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the path of a file recorded from this release.
    pub fn file(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(self.commit()).join(name)
    }

    /// Returns the source tree that `build-release` extracts and builds.
    pub fn tree(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/compat").join(self.commit())
    }
}
