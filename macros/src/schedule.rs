//! Parses `schedule = every("…")` and `schedule = cron("…", "…")`.

use std::time::Duration;

use handstamp_schedule::Schedule;
use proc_macro2::TokenStream;
use syn::parse::{ParseStream, Parser as _};
use syn::punctuated::Punctuated;
use syn::{Error, Ident, LitStr, Result, Token};

use crate::duration;

const SHAPE: &str = "`schedule` must be `every(\"5 minutes\")`, or a cron expression with a time zone, as in \
                     `cron(\"0 2 * * *\", \"Europe/Berlin\")`";

/// A valid schedule.
#[derive(Clone)]
pub struct Declared {
    /// As the database stores it.
    pub encoded: String,
    /// As the attribute has it.
    pub source: String,
}

pub fn parse(input: ParseStream) -> Result<Declared> {
    let tokens: TokenStream = input.parse()?;
    let call = |input: ParseStream| {
        let (word, content): (Ident, _);
        word = input.parse()?;
        syn::parenthesized!(content in input);
        let arguments = Punctuated::<LitStr, Token![,]>::parse_terminated(&content)?;
        let suffix: String = input.parse::<TokenStream>()?.to_string().split_whitespace().collect();
        Ok((word.to_string(), arguments, suffix))
    };
    let (word, arguments, suffix) =
        call.parse2(tokens.clone()).map_err(|_| Error::new_spanned(&tokens, SHAPE))?;
    let arguments: Vec<_> = arguments.iter().map(LitStr::value).collect();
    let schedule = match (word.as_str(), &arguments[..]) {
        ("every", [interval]) => duration::milliseconds(interval)
            .map(|milliseconds| Schedule::every(Duration::from_millis(milliseconds)))
            .map_err(|problem| format!("the interval {problem}")),
        #[cfg(feature = "cron")]
        ("cron", [expression, zone]) => Schedule::cron(expression, zone).map_err(|error| error.to_string()),
        #[cfg(not(feature = "cron"))]
        ("cron", [_, _]) => {
            Err("a cron schedule needs handstamp's feature `cron`; enable it in Cargo.toml".to_owned())
        }
        _ => Err(SHAPE.to_owned()),
    };
    let schedule = match suffix.as_str() {
        "" => schedule,
        ".without_overlap()" => {
            Err("a schedule's runs never overlap; remove `.without_overlap()`".to_owned())
        }
        _ => Err(SHAPE.to_owned()),
    };
    let encoded = schedule
        .and_then(|schedule| {
            schedule.calendar().map(|_| schedule.encode()).map_err(|error| error.to_string())
        })
        .map_err(|message| Error::new_spanned(&tokens, message))?;
    let arguments: Vec<_> = arguments.iter().map(|argument| format!("{argument:?}")).collect();
    Ok(Declared { encoded, source: format!("{word}({})", arguments.join(", ")) })
}
