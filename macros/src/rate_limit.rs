//! Parses `rate_limit = "5 per second"`.

use std::fmt;

use handstamp_schedule::rate::{self, SHAPE};
use syn::parse::ParseStream;
use syn::{Error, LitStr, parse2};

use crate::args::expression;
use crate::duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    pub calls: u32,
    pub period_ms: u64,
}

impl RateLimit {
    pub fn parse(input: ParseStream) -> syn::Result<Self> {
        let tokens = expression(input)?;
        let literal = parse2::<LitStr>(tokens.clone()).map_err(|_| Error::new_spanned(tokens, SHAPE))?;
        Self::of(&literal.value()).map_err(|message| Error::new(literal.span(), message))
    }

    fn of(text: &str) -> Result<Self, &'static str> {
        rate::parse(text).map(|(calls, period_ms)| Self { calls, period_ms })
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
