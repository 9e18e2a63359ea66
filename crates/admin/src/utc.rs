use std::time::UNIX_EPOCH;

use maud::{Markup, Render, html};

use handstamp_core::duration;
pub(super) use handstamp_core::utc::utc;

/// Returns the current Unix time.
pub(super) fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed()
}

/// Renders Unix seconds as "in 40 s" or "2 min ago", with the exact time on hover.
pub(super) struct RelativeTime(pub(super) i64);

impl Render for RelativeTime {
    fn render(&self) -> Markup {
        let exact = utc(self.0);
        html! { time datetime=(exact) title=(exact) { (relative(self.0.saturating_sub(now()))) } }
    }
}

fn relative(seconds: i64) -> String {
    match (seconds, duration::approximate(seconds.saturating_abs())) {
        // PostgreSQL rounds to the nearest second, so a time that has just passed can be one ahead.
        (0 | 1, _) => "now".to_owned(),
        (2.., time) => format!("in {time}"),
        (_, time) => format!("{time} ago"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_time_has_a_direction() {
        assert_eq!([40, 1, 0, -40].map(relative), ["in 40 s", "now", "now", "40 s ago"]);
    }
}
