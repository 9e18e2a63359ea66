//! Parses each option's value into its type. `rules.rs` checks the options against each other.

use std::fmt::Display;
use std::ops::RangeBounds;
use std::str::FromStr;

use proc_macro2::TokenStream;
use syn::parse::{Parse as _, ParseStream, Parser as _};
use syn::{Error, Ident, LitInt, LitStr, Path, Result, parse2};

use crate::args::{Args, Parsed, string};
use crate::duration::{self, DAY_MS};
use crate::errors::Errors;
use crate::filter::Filter;
use crate::format::Format;
use crate::ignored;
use crate::key::Key;
use crate::keyword::Keyword::{
    self, Apply, Block, Earliest, Latest, Off, Park, Partition, ReadCommitted, RepeatableRead, Retry,
    Serializable, Skip, Stop, Wait,
};
use crate::rate_limit::RateLimit;
use crate::schedule::{self, Declared};
use crate::tenant::{PerTenant, TenantSource};
use crate::version::{self, Version};
use crate::window::{self, Retention, Source};

const MAX_NAME_LENGTH: usize = 200;
/// The largest batch size. A single statement claims all keys of a batch.
const MAX_BATCH: usize = 10_000;

/// The attribute's options. Durations are in milliseconds.
pub struct Options {
    pub consumer: Parsed<LitStr>,
    pub key: Parsed<Key>,
    pub format: Parsed<Format>,
    pub when: Parsed<Filter>,
    pub event_time: Parsed<EventTime>,
    pub newer: Parsed<Version>,
    pub sequence: Parsed<Version>,
    pub workers: Parsed<u16>,
    pub schedule: Parsed<Declared>,
    pub mode: Parsed<Mode>,
    pub order: Parsed<Keyword>,
    pub attempts: Parsed<u32>,
    /// 0 means `off`.
    pub retry_for: Parsed<u64>,
    pub timeout: Parsed<u64>,
    pub batch: Parsed<usize>,
    pub isolation: Parsed<Keyword>,
    pub on_failure: Parsed<Keyword>,
    /// The only value is `off`.
    pub breaker: Parsed<Keyword>,
    /// 0 means `off`.
    pub park_limit: Parsed<u32>,
    pub start_at: Parsed<Keyword>,
    pub on_tombstone: Parsed<Keyword>,
    pub on_out_of_range: Parsed<Keyword>,
    pub on_collision: Parsed<Keyword>,
    pub volatile: Parsed<Vec<LitStr>>,
    pub on_late: Parsed<Keyword>,
    pub on_stuck: Parsed<Keyword>,
    /// The only value is `by_day`.
    pub inbox: Parsed<()>,
    /// The duration of the lease.
    pub effect: Parsed<u64>,
    pub on_unknown: Parsed<Keyword>,
    pub check: Parsed<Path>,
    pub rate_limit: Parsed<RateLimit>,
    /// The hook, and the state that it takes.
    pub around: Parsed<(Path, Option<syn::Type>)>,
    pub on_dead: Parsed<Path>,
    pub forward: Parsed<Vec<LitStr>>,
    pub tenant: Parsed<TenantSource>,
    pub per_tenant: Parsed<PerTenant>,
    pub redelivered_by: Parsed<Vec<Source>>,
    pub retention: Parsed<Retention>,
}

/// The value of the `mode` option.
pub enum Mode {
    Stored,
    /// Holds the user's explanation of why the handler is safe to repeat.
    Upsert(LitStr),
}

/// The value of the `event_time` option.
pub enum EventTime {
    Field(Key),
    InKey,
}

impl EventTime {
    pub fn field(&self) -> Option<&Key> {
        if let Self::Field(field) = self { Some(field) } else { None }
    }
}

/// The errors of invalid values, by subject. Each group is reported together with the rules on its subject.
#[derive(Default)]
pub struct ValueErrors {
    /// `consumer`, `key` and `format`.
    pub identity: Errors,
    /// The other options that read a part of the message.
    pub selectors: Errors,
    pub settings: Errors,
}

impl Options {
    pub fn parse(args: &Args) -> (Self, ValueErrors) {
        let mut errors = ValueErrors::default();
        let ValueErrors { identity, selectors, settings } = &mut errors;
        let keyword = |name: &'static str, allowed: &[Keyword], errors: &mut Errors| {
            args.read(name, |input| Keyword::parse(input, name, allowed), errors)
        };
        let options = Self {
            consumer: args.read("consumer", consumer, identity),
            key: args.read("key", key, identity),
            format: args.read("format", Format::parse, identity),
            when: args.read("when", Filter::parse, selectors),
            event_time: args.read("event_time", event_time, selectors),
            newer: args.read("newer", version::newer, selectors),
            sequence: args.read("sequence", version::sequence, selectors),
            workers: args.read("workers", workers, settings),
            schedule: args.read("schedule", schedule::parse, settings),
            mode: args.read("mode", mode, settings),
            order: args.read("order", order, settings),
            attempts: args.read("attempts", attempts, settings),
            retry_for: args.read("retry_for", retry_for, settings),
            timeout: args.read("timeout", timeout, settings),
            batch: args.read("batch", batch, settings),
            isolation: keyword("isolation", &[ReadCommitted, RepeatableRead, Serializable], settings),
            on_failure: args.read("on_failure", on_failure, settings),
            breaker: keyword("breaker", &[Off], settings),
            park_limit: args.read("park_limit", park_limit, settings),
            start_at: keyword("start_at", &[Earliest, Latest], settings),
            on_tombstone: keyword("on_tombstone", &[Skip, Park], settings),
            on_out_of_range: keyword("on_out_of_range", &[Stop, Earliest], settings),
            on_collision: keyword("on_collision", &[Park, Skip, Off], settings),
            volatile: args.read("volatile", ignored::volatile, settings),
            on_late: keyword("on_late", &[Park, Apply, Skip], settings),
            on_stuck: keyword("on_stuck", &[Wait, Park], settings),
            inbox: args.read("inbox", inbox, settings),
            effect: args.read("effect", lease, settings),
            on_unknown: keyword("on_unknown", &[Retry, Park], settings),
            check: args.read("check", |input| function(input, "check", "was_charged"), settings),
            rate_limit: args.read("rate_limit", RateLimit::parse, settings),
            around: args.read("around", around, settings),
            on_dead: args.read("on_dead", |input| function(input, "on_dead", "refund"), settings),
            forward: args.read("forward", forward, settings),
            tenant: args.read("tenant", TenantSource::parse, settings),
            per_tenant: args.read("per_tenant", PerTenant::parse, settings),
            redelivered_by: args.read("redelivered_by", window::sources, settings),
            retention: args.read("retention", window::retention, settings),
        };
        (options, errors)
    }

    /// Returns the source in `redelivered_by` with the longest redelivery window.
    pub fn slowest_source(&self) -> Option<&Source> {
        self.redelivered_by.value.iter().flatten().max_by_key(|source| source.window)
    }
}

/// Parses the consumer name. It becomes the Kafka group id and part of idempotency keys, so only portable characters
/// are allowed.
fn consumer(input: ParseStream) -> Result<LitStr> {
    let literal = string(input, "`consumer`")?;
    let name = literal.value();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let problem = match name.chars().find(|c| !is_plain(*c)) {
        Some(c) => format!("contains {c:?}"),
        None if name.is_empty() => "is empty".to_owned(),
        None if name.len() > MAX_NAME_LENGTH => format!("has {} characters", name.len()),
        None => return Ok(literal),
    };
    let message = format!(
        "the consumer name {problem}; use 1 to {MAX_NAME_LENGTH} characters from a-z, A-Z, 0-9, `.`, \
                           `_` and `-`"
    );
    Err(Error::new(literal.span(), message))
}

fn key(input: ParseStream) -> Result<Key> {
    let key = input.parse()?;
    let message =
        "a key cannot have alternatives; choose between them in a function, and write `key = with(function)`";
    match input.parse::<Option<syn::Token![||]>>()? {
        Some(or) => Err(Error::new_spanned(or, message)),
        None => Ok(key),
    }
}

fn on_failure(input: ParseStream) -> Result<Keyword> {
    let advice = "`park` keeps dead letters in the database, and the worker's `copy_dead_letters` also sends them to a topic. To run \
                  another handler when a job has failed permanently, use `on_dead = path`";
    advised(input, "on_failure", &[Park, Block, Stop], advice)
}

fn order(input: ParseStream) -> Result<Keyword> {
    let advice = "`key` is the message key that the producer sets, such as a Kafka record's or `Job::key`, and no part of the payload";
    advised(input, "order", &[Partition, Keyword::Key, Keyword::None], advice)
}

/// Parses a keyword, and adds the advice to its error.
fn advised(input: ParseStream, option: &str, allowed: &[Keyword], advice: &str) -> Result<Keyword> {
    let tokens: TokenStream = input.fork().parse()?;
    Keyword::parse(input, option, allowed)
        .map_err(|error| Error::new_spanned(tokens, format!("{error}; {advice}")))
}

/// Parses the source of the event time: `key`, or a single header or JSON field.
fn event_time(input: ParseStream) -> Result<EventTime> {
    let start = input.fork();
    if input.fork().parse::<Ident>().is_ok_and(|word| word == "key") {
        return input.parse::<Ident>().map(|_| EventTime::InKey);
    }
    let source: Key = input.parse()?;
    if source.is_single_field() {
        return Ok(EventTime::Field(source));
    }
    let message = "`event_time` must be `key`, a header or one JSON pointer, such as `json(\"/created_at\")`";
    Err(Error::new_spanned(start.parse::<TokenStream>()?, message))
}

/// Parses an integer literal within `range`, or fails with `message`.
pub fn integer<N>(input: ParseStream, range: impl RangeBounds<N>, message: impl Display) -> Result<N>
where
    N: FromStr<Err: Display> + PartialOrd,
{
    let tokens: TokenStream = input.parse()?;
    if parse2::<Path>(tokens.clone()).is_ok() {
        return Err(Error::new_spanned(
            tokens,
            format!("{message}; write a literal, because an attribute cannot read a constant"),
        ));
    }
    parse2::<LitInt>(tokens.clone())
        .and_then(|literal| literal.base10_parse::<N>())
        .ok()
        .filter(|number| range.contains(number))
        .ok_or_else(|| Error::new_spanned(tokens, message))
}

fn attempts(input: ParseStream) -> Result<u32> {
    integer(input, 1.., "`attempts` must be a positive integer")
}

fn batch(input: ParseStream) -> Result<usize> {
    let message = format!(
        "`batch`, the maximum number of messages per transaction, must be an integer from 1 to {MAX_BATCH}"
    );
    integer(input, 1..=MAX_BATCH, message)
}

fn park_limit(input: ParseStream) -> Result<u32> {
    if parse2::<Ident>(input.fork().parse()?).is_ok_and(|word| word == Off.as_str()) {
        return input.parse::<Ident>().map(|_| 0);
    }
    integer(input, 1.., "`park_limit` must be a positive integer or `off`")
}

fn workers(input: ParseStream) -> Result<u16> {
    if let Ok(constant) = parse2::<Path>(input.fork().parse()?) {
        let message = "`workers` must be a literal, because an attribute cannot read a constant; to set it at run time, call \
                       `.limits_for::<handler>(Limits::default().workers(…))` on the worker";
        return Err(Error::new_spanned(constant, message));
    }
    integer(input, 1..=1_000, "`workers` must be an integer from 1 to 1,000")
}

fn retry_for(input: ParseStream) -> Result<u64> {
    if input.fork().parse::<Ident>().is_ok_and(|word| word == Off.as_str()) {
        return input.parse::<Ident>().map(|_| 0);
    }
    match duration::parse(input, "`retry_for`, unless it is `off`,", "24 hours")? {
        (_, milliseconds @ 1_000..) => Ok(milliseconds),
        (literal, _) => Err(Error::new(literal.span(), "`retry_for` must be at least 1 second, or `off`")),
    }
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

fn inbox(input: ParseStream) -> Result<()> {
    let tokens: TokenStream = input.parse()?;
    if parse2::<Ident>(tokens.clone()).is_ok_and(|word| word == "by_day") {
        return Ok(());
    }
    let message = "`inbox` must be `by_day` (one table per day); omit it for a single table";
    Err(Error::new_spanned(tokens, message))
}

/// The shortest lease. A lease is renewed three times per period.
const MIN_LEASE_MS: u64 = 1_000;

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
    let read = |input: ParseStream| duration::parse(input, "a lease", "60 seconds");
    let (literal, milliseconds) = read.parse2(inner)?;
    match milliseconds {
        MIN_LEASE_MS..=DAY_MS => Ok(milliseconds),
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

fn around(input: ParseStream) -> Result<(Path, Option<syn::Type>)> {
    let ahead = input.fork();
    if Path::parse_mod_style(&ahead).is_err() || !ahead.peek(syn::token::Paren) {
        return Ok((function(input, "around", "as_tenant")?, None));
    }
    let (path, content) = (Path::parse_mod_style(input)?, input.parse::<proc_macro2::Group>()?);
    let state = parse2(content.stream()).ok().filter(|state| crate::types::is_named(state, "State"));
    let message = "a hook takes no arguments here, or one state, as in `around = as_tenant(State<Tenants>)`";
    Ok((path, Some(state.ok_or_else(|| Error::new(content.span(), message))?)))
}

fn forward(input: ParseStream) -> Result<Vec<LitStr>> {
    if !input.peek(syn::token::Bracket) {
        return Err(input.error("`forward` must be a list of header names, such as `forward = [\"tenant\"]`"));
    }
    let content;
    syn::bracketed!(content in input);
    let mut names: Vec<LitStr> = Vec::new();
    for name in content.parse_terminated(|input| string(input, "a header name"), syn::Token![,])? {
        let text = name.value();
        let message = if text == "event_id" {
            "each event and job has its own `event_id`; remove it"
        } else if text.is_empty() || text.contains('\0') {
            "a header name cannot be empty or contain a NUL byte"
        } else if names.iter().any(|other| other.value() == text) {
            "this header is listed twice"
        } else {
            names.push(name);
            continue;
        };
        return Err(Error::new(name.span(), message));
    }
    Ok(names)
}

fn timeout(input: ParseStream) -> Result<u64> {
    let (literal, milliseconds) = duration::parse(input, "`timeout`", "30 seconds")?;
    let message = match milliseconds {
        0 => "`timeout` must be greater than zero, such as `\"30 seconds\"`",
        1..=DAY_MS => return Ok(milliseconds),
        _ => "`timeout` cannot exceed 1 day",
    };
    Err(Error::new(literal.span(), message))
}
