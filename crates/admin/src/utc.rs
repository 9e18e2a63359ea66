use std::time::UNIX_EPOCH;

use maud::{Markup, Render, html};
use time::OffsetDateTime;

use handstamp_core::duration;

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

/// Formats Unix seconds as an RFC 3339 timestamp.
pub(super) fn utc(seconds: i64) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp(seconds) else { return format!("{seconds} s") };
    let (hour, minute, second) = time.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_time_has_a_direction() {
        assert_eq!([40, 1, 0, -40].map(relative), ["in 40 s", "now", "now", "40 s ago"]);
    }

    #[test]
    fn unix_seconds_format_as_rfc_3339() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (-1, "1969-12-31T23:59:59Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_577_836_800, "2020-01-01T00:00:00Z"),
            (1_709_209_845, "2024-02-29T12:30:45Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(utc(seconds), text);
        }
    }
}
