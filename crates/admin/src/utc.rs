use std::time::UNIX_EPOCH;

use maud::{Output, ToHtml, html};

use handstamp_core::duration;
pub(super) use handstamp_core::utc::utc;

/// Returns the current Unix time.
pub(super) fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed()
}

/// Renders Unix seconds as "in 40 s" or "2 min ago", with the exact time on hover.
pub(super) struct RelativeTime(pub(super) i64);

impl ToHtml for RelativeTime {
    fn append_html_to(&self, output: &mut Output) {
        let exact = utc(self.0);
        output
            .push(html! { time datetime=(exact) title=(exact) { (relative(self.0.saturating_sub(now()))) } });
    }
}

fn relative(seconds: i64) -> String {
    match (seconds, span(seconds.saturating_abs())) {
        // PostgreSQL rounds to the nearest second, so a time that has just passed can be one ahead.
        (0 | 1, _) => "now".to_owned(),
        (2.., time) => format!("in {time}"),
        (_, time) => format!("{time} ago"),
    }
}

/// Formats a duration. Up to a day it keeps the minutes, so that a list of due times visibly ascends.
pub(super) fn span(seconds: i64) -> String {
    match (seconds / 3_600, seconds % 3_600 / 60) {
        (hours @ 1..24, 0) => format!("{hours} h"),
        (hours @ 1..24, minutes) => format!("{hours} h {minutes} min"),
        _ => duration::approximate(seconds),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_time_has_a_direction() {
        assert_eq!([40, 1, 0, -40].map(relative), ["in 40 s", "now", "now", "40 s ago"]);
        assert_eq!(
            [118, 120, 178].map(|minutes| relative(minutes * 60)),
            ["in 1 h 58 min", "in 2 h", "in 2 h 58 min"]
        );
    }
}
