use std::time::Duration;

use crate::failure::{Failure, FailureKind};

/// The minimum time for which keys are retained. At least one day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    seconds: i64,
}

impl Window {
    /// The shortest window. A key is timestamped when its transaction begins, and a handler's `timeout` can be a day,
    /// so with a shorter window a key could expire as soon as it commits.
    pub(crate) const MIN: Duration = Duration::from_hours(24);

    /// Creates a window, rounded up to whole seconds.
    ///
    /// # Errors
    /// Fails with `Configuration` if `window` is shorter than a day.
    pub fn new(window: Duration) -> Result<Self, Failure> {
        if window < Self::MIN {
            let text = format!(
                "a retention of {window:?} is too short: retain keys for at least a day, and for longer \
                 than messages can be redelivered"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        let seconds = window.as_secs() + u64::from(window.subsec_nanos() > 0);
        // Key timestamps have 32 bits, so a longer window would make no difference.
        Ok(Self { seconds: i64::from(u32::try_from(seconds).unwrap_or(u32::MAX)) })
    }

    /// Restores a window from the database. A value below one day, which this crate never writes, is raised to one day.
    pub fn recorded(seconds: i64) -> Self {
        Self { seconds: seconds.max(24 * 60 * 60) }
    }

    /// Returns the window in seconds.
    #[must_use]
    pub fn seconds(self) -> i64 {
        self.seconds
    }

    /// Returns the window as a `Duration`.
    #[must_use]
    pub fn span(self) -> Duration {
        Duration::from_secs(self.seconds.unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_short_window_is_refused() {
        let refused = Window::new(Duration::from_secs(86_399)).unwrap_err();
        assert_eq!(refused.kind(), FailureKind::Configuration);
        assert_eq!(Window::new(Window::MIN).unwrap().seconds(), 86_400);
    }

    #[test]
    fn a_window_is_rounded_up() {
        let window = Window::new(Window::MIN + Duration::from_millis(1)).unwrap();
        assert_eq!(window.seconds(), 86_401);
    }
}
