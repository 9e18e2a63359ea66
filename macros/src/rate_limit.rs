//! Parses `rate_limit = "5 per second"`.

use std::fmt;

use syn::parse::ParseStream;
use syn::{Error, LitStr, parse2};

use crate::args::expression;
use crate::duration::{self, DAY_MS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    pub calls: u32,
    pub period_ms: u64,
}

const SHAPE: &str = "`rate_limit` must be a string such as `\"5 per second\"` or `\"100 per 15 minutes\"`";

impl RateLimit {
    pub fn parse(input: ParseStream) -> syn::Result<Self> {
        let tokens = expression(input)?;
        let literal = parse2::<LitStr>(tokens.clone()).map_err(|_| Error::new_spanned(tokens, SHAPE))?;
        Self::of(&literal.value()).map_err(|message| Error::new(literal.span(), message))
    }

    fn of(text: &str) -> Result<Self, &'static str> {
        let (calls, period) = text.split_once(" per ").ok_or(SHAPE)?;
        let period_ms =
            duration::milliseconds(period).or_else(|_| duration::milliseconds(&format!("1 {period}")));
        match (calls.trim().parse().map_err(|_| SHAPE)?, period_ms.map_err(|_| SHAPE)?) {
            (0, _) => Err("`rate_limit` must allow at least one call; to stop all calls, pause the consumer"),
            (calls, period_ms @ 1_000..=DAY_MS) => Ok(Self { calls, period_ms }),
            _ => Err("the period of `rate_limit` must be between 1 second and 1 day"),
        }
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = duration::format(self.period_ms);
        write!(f, "\"{} per {}\"", self.calls, period.trim_prefix("1 "))
    }
}

#[cfg(test)]
mod tests {
    use super::RateLimit;

    #[test]
    fn a_limit_is_a_count_per_period() {
        for text in ["5 per second", "100 per 15 minutes", "1 per day"] {
            assert_eq!(RateLimit::of(text).unwrap().to_string(), format!("{text:?}"));
        }
        for text in [
            "5",
            "5/s",
            "five per second",
            "0 per second",
            "5 per ms",
            "5 per 2 days",
            "5 per 1",
            "-1 per second",
        ] {
            assert!(RateLimit::of(text).is_err(), "{text}");
        }
    }
}
