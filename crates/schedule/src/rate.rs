//! Parses a rate limit. The attribute and the worker's configuration accept the same ones.

use crate::duration;

/// The error for a value that is no rate.
pub const SHAPE: &str =
    "`rate_limit` must be a string such as `\"5 per second\"` or `\"100 per 15 minutes\"`";

const DAY_MS: u64 = 86_400_000;

/// Returns the number of calls, and their period in milliseconds.
///
/// # Errors
/// Fails on any other text, and on a period outside a second to a day.
pub fn parse(text: &str) -> Result<(u32, u64), &'static str> {
    let (calls, period) = text.split_once(" per ").ok_or(SHAPE)?;
    if period.contains(" per ") {
        return Err(
            "a rate has one period, and no limit per key exists; for a limit on each tenant, use `per_tenant(rate_limit = \"5 per second\")`",
        );
    }
    let period =
        duration::parse(period).or_else(|_| duration::parse(&format!("1 {period}"))).map_err(|_| SHAPE)?;
    match (calls.trim().parse().map_err(|_| SHAPE)?, u64::try_from(period.as_millis())) {
        (0, _) => Err("`rate_limit` must allow at least one call; to stop all calls, pause the consumer"),
        (calls, Ok(period_ms @ 1_000..=DAY_MS)) => Ok((calls, period_ms)),
        _ => Err("the period of `rate_limit` must be between 1 second and 1 day"),
    }
}
