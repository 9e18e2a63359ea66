//! Parses and formats durations such as `"30 seconds"`.

use syn::parse::ParseStream;
use syn::{Error, LitStr, parse2};

use crate::args::expression;

pub const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;

const UNITS: [(u64, &[&str]); 5] = [
    (1, &["ms", "millisecond", "milliseconds"]),
    (1_000, &["s", "second", "seconds"]),
    (60_000, &["min", "minute", "minutes"]),
    (HOUR_MS, &["h", "hour", "hours"]),
    (DAY_MS, &["d", "day", "days"]),
];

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

/// Parses a whole number and a unit into milliseconds.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = unit.trim_start();
    let factor = UNITS.iter().find(|(_, names)| names.contains(&unit)).map(|(factor, _)| factor);
    match (number.parse::<u64>(), factor) {
        (Ok(number), Some(factor)) => number.checked_mul(*factor).ok_or_else(|| "is too long".to_owned()),
        (Ok(number), None) if unit.is_empty() => Err(format!("has no unit: write `\"{number} seconds\"`")),
        _ => {
            Err("must be an integer and a unit (ms, seconds, minutes, hours, days), such as `\"30 seconds\"`"
                .to_owned())
        }
    }
}

/// Formats a duration in the largest unit that divides it evenly.
pub fn format(milliseconds: u64) -> String {
    let fitting = UNITS.iter().rev().find(|(factor, _)| milliseconds.is_multiple_of(*factor));
    let (factor, names) = fitting.unwrap_or(&UNITS[0]);
    let number = milliseconds / factor;
    // The last of the names is the plural.
    match (number, *names) {
        (1, [.., singular, _]) => format!("1 {singular}"),
        (_, [.., plural]) => format!("{number} {plural}"),
        (_, []) => format!("{milliseconds} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::{format, milliseconds};

    #[test]
    fn durations_format_in_their_largest_whole_unit() {
        let texts = [1, 250, 30_000, 90_000, 3_600_000, 86_400_000, 1_209_600_000].map(format);
        let expected =
            ["1 millisecond", "250 milliseconds", "30 seconds", "90 seconds", "1 hour", "1 day", "14 days"];
        assert_eq!(texts, expected);
        assert_eq!(texts.each_ref().map(|text| format(milliseconds(text).unwrap())), texts);
    }

    #[test]
    fn units_parse_with_and_without_a_space() {
        let read = ["250 ms", "30 seconds", "1 minute", "2hours", " 1 day ", "14d"].map(milliseconds);
        assert_eq!(read, [Ok(250), Ok(30_000), Ok(60_000), Ok(7_200_000), Ok(86_400_000), Ok(1_209_600_000)]);
    }

    #[test]
    fn a_bare_number_needs_a_unit() {
        assert_eq!(milliseconds("30"), Err("has no unit: write `\"30 seconds\"`".to_owned()));
    }

    #[test]
    fn malformed_durations_are_rejected() {
        for text in ["", "seconds", "1.5 seconds", "-1 s", "3 fortnights", "99999999999999999999 s"] {
            assert!(milliseconds(text).is_err(), "{text:?} was read");
        }
    }

    #[test]
    fn a_duration_that_overflows_is_rejected() {
        assert_eq!(milliseconds("18446744073709551615 days"), Err("is too long".to_owned()));
    }
}
