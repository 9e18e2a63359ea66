//! Parses optional settings such as `order`, `attempts`, `timeout`, `batch` and the `on_*` policies.

use std::fmt;

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::parse::{ParseStream, Parser as _};
use syn::{Error, Ident, LitInt, LitStr, Path, Result, parse2};

use crate::args::{Args, expression, string};
use crate::duration;
use crate::errors::Errors;

const DAY_MS: u64 = 86_400_000;
/// The largest batch size. A single statement claims all keys of a batch.
const MAX_BATCH: usize = 10_000;

/// A validated option. Omitted options use the runtime's defaults.
pub enum Setting {
    Order(Choice),
    Attempts(u32),
    /// 0 disables scheduled retries.
    RetryForMs(u64),
    TimeoutMs(u64),
    Batch(usize),
    Isolation(Choice),
    OnFailure(Choice),
    /// 0 disables the limit.
    ParkLimit(u32),
    StartAt(Choice),
    OnTombstone(Choice),
    OnOutOfRange(Choice),
    OnCollision(Choice),
    OnLate(Choice),
    OnStuck(Choice),
    RetentionMs(u64),
    ByDay,
    LeaseMs(u64),
    OnUnknown(Choice),
    /// The function that determines an external call's outcome.
    Check(Path),
    /// The hook that wraps each handler call.
    Around(Path),
    /// The number of stored messages to process concurrently.
    Stored(u16),
    /// The user's explanation of why the handler is safe to repeat.
    Upsert(LitStr),
}

/// The value of the `mode` option.
enum Mode {
    Stored,
    Upsert(LitStr),
}

/// The default number of stored messages to process concurrently.
const WORKERS: u16 = 4;

/// An option's keyword and the runtime enum variant that it maps to.
#[derive(Clone, Copy)]
pub struct Choice {
    word: &'static str,
    variant: &'static str,
}

impl Choice {
    pub fn word(self) -> &'static str {
        self.word
    }
}

const PARTITION: Choice = Choice { word: "partition", variant: "Partition" };
const KEY: Choice = Choice { word: "key", variant: "Key" };
const NONE: Choice = Choice { word: "none", variant: "None" };
const EARLIEST: Choice = Choice { word: "earliest", variant: "Earliest" };
const LATEST: Choice = Choice { word: "latest", variant: "Latest" };
pub const SKIP: Choice = Choice { word: "skip", variant: "Skip" };
pub const PARK: Choice = Choice { word: "park", variant: "Park" };
pub const OFF: Choice = Choice { word: "off", variant: "Off" };
pub const BUFFER: Choice = Choice { word: "buffer", variant: "Buffer" };
pub const APPLY: Choice = Choice { word: "apply", variant: "Apply" };
const RETRY: Choice = Choice { word: "retry", variant: "Retry" };
const STOP: Choice = Choice { word: "stop", variant: "Stop" };
const BLOCK: Choice = Choice { word: "block", variant: "Block" };
const WAIT: Choice = Choice { word: "wait", variant: "Wait" };
const ISOLATION_LEVELS: [Choice; 3] = [
    Choice { word: "read_committed", variant: "ReadCommitted" },
    Choice { word: "repeatable_read", variant: "RepeatableRead" },
    Choice { word: "serializable", variant: "Serializable" },
];

impl Setting {
    pub fn read_all(args: &Args, errors: &mut Errors) -> Vec<Self> {
        let order = |input: ParseStream| choice(input, "order", [PARTITION, KEY, NONE]);
        let on_failure = |input: ParseStream| choice(input, "on_failure", [PARK, BLOCK, STOP]);
        let start_at = |input: ParseStream| choice(input, "start_at", [EARLIEST, LATEST]);
        let on_tombstone = |input: ParseStream| choice(input, "on_tombstone", [SKIP, PARK]);
        let on_collision = |input: ParseStream| choice(input, "on_collision", [PARK, SKIP, OFF]);
        let on_late = |input: ParseStream| choice(input, "on_late", [PARK, APPLY, SKIP]);
        let isolation = |input: ParseStream| choice(input, "isolation", ISOLATION_LEVELS);
        let on_stuck = |input: ParseStream| choice(input, "on_stuck", [WAIT, PARK]);
        let on_unknown = |input: ParseStream| choice(input, "on_unknown", [RETRY, PARK]);
        let workers = args.read("workers", workers, errors).unwrap_or(WORKERS);
        let mode = args.read("mode", mode, errors).map(|mode| match mode {
            Mode::Stored => Self::Stored(workers),
            Mode::Upsert(reason) => Self::Upsert(reason),
        });
        let on_out_of_range = |input: ParseStream| choice(input, "on_out_of_range", [STOP, EARLIEST]);
        [
            args.read("order", order, errors).map(Self::Order),
            args.read("attempts", attempts, errors).map(Self::Attempts),
            args.read("retry_for", retry_for, errors).map(Self::RetryForMs),
            args.read("timeout", timeout, errors).map(Self::TimeoutMs),
            args.read("batch", batch, errors).map(Self::Batch),
            args.read("isolation", isolation, errors).map(Self::Isolation),
            args.read("on_failure", on_failure, errors).map(Self::OnFailure),
            args.read("park_limit", park_limit, errors).map(Self::ParkLimit),
            args.read("start_at", start_at, errors).map(Self::StartAt),
            args.read("on_tombstone", on_tombstone, errors).map(Self::OnTombstone),
            args.read("on_out_of_range", on_out_of_range, errors).map(Self::OnOutOfRange),
            args.read("on_collision", on_collision, errors).map(Self::OnCollision),
            args.read("on_late", on_late, errors).map(Self::OnLate),
            args.read("on_stuck", on_stuck, errors).map(Self::OnStuck),
            args.read("inbox", by_day, errors).map(|()| Self::ByDay),
            args.read("effect", lease, errors).map(Self::LeaseMs),
            args.read("on_unknown", on_unknown, errors).map(Self::OnUnknown),
            args.read("check", |input| function(input, "check", "was_charged"), errors).map(Self::Check),
            args.read("around", |input| function(input, "around", "as_tenant"), errors).map(Self::Around),
            mode,
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

fn attempts(input: ParseStream) -> Result<u32> {
    let tokens: TokenStream = input.parse()?;
    parse2::<LitInt>(tokens.clone())
        .and_then(|literal| literal.base10_parse())
        .ok()
        .filter(|attempts| *attempts >= 1)
        .ok_or_else(|| Error::new_spanned(tokens, "`attempts` must be a positive integer"))
}

fn retry_for(input: ParseStream) -> Result<u64> {
    if input.fork().parse::<Ident>().is_ok_and(|word| word == OFF.word) {
        return input.parse::<Ident>().map(|_| 0);
    }
    match span(input, "`retry_for`, unless it is `off`,", "24 hours")? {
        (_, milliseconds @ 1_000..) => Ok(milliseconds),
        (literal, _) => Err(Error::new(literal.span(), "`retry_for` must be at least 1 second, or `off`")),
    }
}

fn batch(input: ParseStream) -> Result<usize> {
    let tokens: TokenStream = input.parse()?;
    parse2::<LitInt>(tokens.clone())
        .and_then(|literal| literal.base10_parse())
        .ok()
        .filter(|messages| (1..=MAX_BATCH).contains(messages))
        .ok_or_else(|| {
            let message = format!(
                "`batch`, the maximum number of messages per transaction, must be an integer from 1 to {MAX_BATCH}"
            );
            Error::new_spanned(tokens, message)
        })
}

fn park_limit(input: ParseStream) -> Result<u32> {
    let tokens: TokenStream = input.parse()?;
    if parse2::<Ident>(tokens.clone()).is_ok_and(|word| word == OFF.word) {
        return Ok(0);
    }
    parse2::<LitInt>(tokens.clone())
        .and_then(|literal| literal.base10_parse())
        .ok()
        .filter(|messages| *messages >= 1)
        .ok_or_else(|| {
            let message = "`park_limit` must be a positive integer or `off`";
            Error::new_spanned(tokens, message)
        })
}

fn workers(input: ParseStream) -> Result<u16> {
    let tokens: TokenStream = input.parse()?;
    parse2::<LitInt>(tokens.clone())
        .and_then(|literal| literal.base10_parse())
        .ok()
        .filter(|workers| (1..=1_000).contains(workers))
        .ok_or_else(|| {
            let message = "`workers` must be an integer from 1 to 1,000";
            Error::new_spanned(tokens, message)
        })
}

fn mode(input: ParseStream) -> Result<Mode> {
    let tokens: TokenStream = input.parse()?;
    let why = "`upsert` requires a reason why repeating the handler is safe, such as `mode = upsert(\"the row is \
               replaced whole\")`";
    let parser = |input: ParseStream| {
        let word: Ident = input.parse()?;
        if word == "stored" {
            return Ok(Mode::Stored);
        }
        if word != "upsert" {
            let message = "`mode` must be `stored` (persist messages, then process them) or `upsert(\"…\")` (store no \
                           keys)";
            return Err(Error::new(word.span(), message));
        }
        if input.is_empty() {
            return Err(Error::new(word.span(), why));
        }
        let content;
        syn::parenthesized!(content in input);
        let reason = string(&content, "the reason")?;
        if reason.value().trim().is_empty() {
            Err(Error::new(reason.span(), why))
        } else {
            Ok(Mode::Upsert(reason))
        }
    };
    parser.parse2(tokens)
}

fn by_day(input: ParseStream) -> Result<()> {
    let tokens: TokenStream = input.parse()?;
    if parse2::<Ident>(tokens.clone()).is_ok_and(|word| word == "by_day") {
        return Ok(());
    }
    let message = "`inbox` must be `by_day` (one table per day); omit it for a single table";
    Err(Error::new_spanned(tokens, message))
}

/// The shortest lease. A lease is renewed three times per period.
const SHORTEST_LEASE_MS: u64 = 1_000;

fn lease(input: ParseStream) -> Result<u64> {
    let tokens: TokenStream = input.parse()?;
    let message = "`effect` must be a lease with a duration, such as `effect = lease(\"60 seconds\")`";
    let parser = |input: ParseStream| {
        let word: Ident = input.parse()?;
        let content;
        syn::parenthesized!(content in input);
        let inner: TokenStream = content.parse()?;
        if word == "lease" { Ok(inner) } else { Err(Error::new(word.span(), message)) }
    };
    let inner = parser.parse2(tokens.clone()).map_err(|_| Error::new_spanned(&tokens, message))?;
    let read = |input: ParseStream| span(input, "a lease", "60 seconds");
    let (literal, milliseconds) = read.parse2(inner)?;
    match milliseconds {
        SHORTEST_LEASE_MS..=DAY_MS => Ok(milliseconds),
        _ => Err(Error::new(
            literal.span(),
            "a lease must be between 1 second and 1 day; the worker renews it during the call",
        )),
    }
}

fn function(input: ParseStream, option: &str, example: &str) -> Result<Path> {
    let tokens: TokenStream = input.parse()?;
    Path::parse_mod_style.parse2(tokens.clone()).map_err(|_| {
        let message =
            format!("`{option}` must be the unquoted path of a function, such as `{option} = {example}`");
        Error::new_spanned(tokens, message)
    })
}

fn timeout(input: ParseStream) -> Result<u64> {
    let (literal, milliseconds) = span(input, "`timeout`", "30 seconds")?;
    let message = match milliseconds {
        0 => "`timeout` must be greater than zero, such as `\"30 seconds\"`",
        1..=DAY_MS => return Ok(milliseconds),
        _ => "`timeout` cannot exceed 1 day",
    };
    Err(Error::new(literal.span(), message))
}

/// Parses a duration into milliseconds. Also returns the literal, so that callers can report errors at it.
pub fn span(input: ParseStream, what: &str, example: &str) -> Result<(LitStr, u64)> {
    let tokens = expression(input)?;
    let Ok(literal) = parse2::<LitStr>(tokens.clone()) else {
        let message = format!("{what} must be a string with a number and a unit, such as `\"{example}\"`");
        return Err(Error::new_spanned(tokens, message));
    };
    match duration::milliseconds(&literal.value()) {
        Ok(milliseconds) => Ok((literal, milliseconds)),
        Err(message) => Err(Error::new(literal.span(), format!("{what} {message}"))),
    }
}

/// Parses one of the keywords in `choices`.
pub fn choice<const N: usize>(input: ParseStream, option: &str, choices: [Choice; N]) -> Result<Choice> {
    let tokens: TokenStream = input.parse()?;
    let word = parse2::<Ident>(tokens.clone()).map(|word| word.to_string()).unwrap_or_default();
    choices.into_iter().find(|choice| choice.word == word).ok_or_else(|| {
        let words = choices.map(|choice| format!("`{}`", choice.word));
        let (last, others) =
            words.split_last().map_or(("", &[][..]), |(last, others)| (last.as_str(), others));
        Error::new_spanned(tokens, format!("`{option}` must be {} or {last}", others.join(", ")))
    })
}

impl Setting {
    /// Generates a method call on `Options`. `root` is the runtime crate's path.
    pub fn expand(&self, root: &Path) -> TokenStream {
        match self {
            Self::Order(choice) => quote!(.order(#root::handler::Order::#choice)),
            Self::Attempts(attempts) => quote!(.attempts(#attempts)),
            Self::RetryForMs(milliseconds) => quote!(.retry_for_ms(#milliseconds)),
            Self::TimeoutMs(milliseconds) => quote!(.timeout_ms(#milliseconds)),
            Self::Batch(messages) => quote!(.batch(#messages)),
            Self::OnFailure(choice) => quote!(.on_failure(#root::handler::OnFailure::#choice)),
            Self::ParkLimit(messages) => quote!(.park_limit(#messages)),
            Self::StartAt(choice) => quote!(.start_at(#root::handler::StartAt::#choice)),
            Self::OnTombstone(choice) => quote!(.on_tombstone(#root::handler::OnTombstone::#choice)),
            Self::OnOutOfRange(choice) => quote!(.on_out_of_range(#root::handler::OnOutOfRange::#choice)),
            Self::OnCollision(choice) => quote!(.on_collision(#root::handler::OnCollision::#choice)),
            Self::OnLate(choice) => quote!(.on_late(#root::handler::OnLate::#choice)),
            Self::Isolation(choice) => quote!(.isolation(#root::handler::Isolation::#choice)),
            Self::OnStuck(choice) => quote!(.on_stuck(#root::handler::OnStuck::#choice)),
            Self::RetentionMs(milliseconds) => quote!(.retention_ms(#milliseconds)),
            Self::ByDay => quote!(.by_day()),
            Self::LeaseMs(milliseconds) => quote!(.lease_ms(#milliseconds)),
            Self::OnUnknown(choice) => quote!(.on_unknown(#root::handler::OnUnknown::#choice)),
            Self::Check(_) => quote!(.on_unknown(#root::handler::OnUnknown::Check)),
            Self::Around(_) => TokenStream::new(),
            Self::Stored(workers) => quote!(.stored(#workers)),
            Self::Upsert(_) => quote!(.upsert()),
        }
    }
}

impl ToTokens for Choice {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        Ident::new(self.variant, Span::call_site()).to_tokens(tokens);
    }
}

/// Formats the option in attribute syntax.
impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Order(choice) => write!(f, "order = {}", choice.word),
            Self::Attempts(attempts) => write!(f, "attempts = {attempts}"),
            Self::RetryForMs(0) => write!(f, "retry_for = off"),
            Self::RetryForMs(milliseconds) => {
                write!(f, "retry_for = \"{}\"", duration::written(*milliseconds))
            }
            Self::TimeoutMs(milliseconds) => write!(f, "timeout = \"{}\"", duration::written(*milliseconds)),
            Self::Batch(messages) => write!(f, "batch = {messages}"),
            Self::OnFailure(choice) => write!(f, "on_failure = {}", choice.word),
            Self::ParkLimit(0) => write!(f, "park_limit = off"),
            Self::ParkLimit(messages) => write!(f, "park_limit = {messages}"),
            Self::StartAt(choice) => write!(f, "start_at = {}", choice.word),
            Self::OnTombstone(choice) => write!(f, "on_tombstone = {}", choice.word),
            Self::OnOutOfRange(choice) => write!(f, "on_out_of_range = {}", choice.word),
            Self::OnCollision(choice) => write!(f, "on_collision = {}", choice.word),
            Self::OnLate(choice) => write!(f, "on_late = {}", choice.word),
            Self::Isolation(choice) => write!(f, "isolation = {}", choice.word),
            Self::OnStuck(choice) => write!(f, "on_stuck = {}", choice.word),
            Self::ByDay => write!(f, "inbox = by_day"),
            Self::LeaseMs(milliseconds) => {
                write!(f, "effect = lease(\"{}\")", duration::written(*milliseconds))
            }
            Self::OnUnknown(choice) => write!(f, "on_unknown = {}", choice.word),
            Self::Check(path) => {
                write!(f, "check = {}", path.to_token_stream().to_string().replace(' ', ""))
            }
            Self::Around(path) => {
                write!(f, "around = {}", path.to_token_stream().to_string().replace(' ', ""))
            }
            Self::Stored(workers) => write!(f, "mode = stored, workers = {workers}"),
            Self::Upsert(reason) => write!(f, "mode = upsert({:?})", reason.value()),
            Self::RetentionMs(milliseconds) => {
                write!(f, "retention = \"{}\"", duration::written(*milliseconds))
            }
        }
    }
}
