//! Reads the attribute's durations, such as `"30 seconds"`, as milliseconds.

use std::time::Duration;

use handstamp_schedule::duration::{self, InvalidDuration};
use syn::parse::ParseStream;
use syn::{Error, LitStr, parse2};

use crate::args::expression;

pub const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// Parses a duration into milliseconds. Also returns the literal, so that callers can report errors at it.
pub fn parse(input: ParseStream, what: &str, example: &str) -> syn::Result<(LitStr, u64)> {
    let tokens = expression(input)?;
    let Ok(literal) = parse2::<LitStr>(tokens.clone()) else {
        let message = format!("{what} must be a string with a number and a unit, such as `\"{example}\"`");
        return Err(Error::new_spanned(tokens, message));
    };
    match milliseconds(&literal.value()) {
        Ok(milliseconds) => Ok((literal, milliseconds)),
        Err(message) => Err(Error::new(literal.span(), format!("{what} {message}"))),
    }
}

/// Parses a duration. The error continues a sentence that starts with the option's name.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    match duration::parse(text).and_then(|it| it.as_millis().try_into().or(Err(InvalidDuration::TooLong))) {
        Ok(milliseconds) => Ok(milliseconds),
        Err(InvalidDuration::TooLong) => Err("is too long".to_owned()),
        Err(InvalidDuration::NoUnit(number)) => Err(format!("has no unit: write `\"{number} seconds\"`")),
        Err(InvalidDuration::Malformed) => {
            Err("must be an integer and a unit (ms, seconds, minutes, hours, days), such as `\"30 seconds\"`"
                .to_owned())
        }
    }
}

pub fn format(milliseconds: u64) -> String {
    duration::exact(Duration::from_millis(milliseconds))
}
