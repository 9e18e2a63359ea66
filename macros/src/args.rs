//! Parses the attribute's `name = value, …` syntax, and rejects unknown and repeated names.

use std::fmt::Display;

use proc_macro2::{Delimiter, Group, Span, TokenStream, TokenTree};
use syn::ext::IdentExt as _;
use syn::parse::{Parse, ParseStream, Parser};
use syn::{Error, Ident, LitStr, Result, Token, parenthesized, token};

use crate::errors::Errors;
use crate::spelling::nearest;

/// The options that take their value in parentheses.
const PARENTHESIZED: [&str; 3] = ["newer", "sequence", "per_tenant"];

const OPTIONS: [&str; 39] = [
    "consumer",
    "key",
    "format",
    "when",
    "retention",
    "redelivered_by",
    "order",
    "newer",
    "sequence",
    "attempts",
    "retry_for",
    "timeout",
    "effect",
    "on_unknown",
    "check",
    "rate_limit",
    "around",
    "forward",
    "tenant",
    "per_tenant",
    "mode",
    "workers",
    "schedule",
    "batch",
    "isolation",
    "on_failure",
    "on_dead",
    "breaker",
    "park_limit",
    "start_at",
    "on_collision",
    "volatile",
    "on_late",
    "on_stuck",
    "inbox",
    "event_time",
    "on_tombstone",
    "on_out_of_range",
    "crate",
];

/// What other libraries call our options.
const SYNONYMS: [(&str, &[&str]); 9] = [
    ("attempts", &["attempt", "retry", "retries", "tries"]),
    ("workers", &["concurrency", "parallelism", "threads"]),
    ("consumer", &["name", "queue"]),
    ("retention", &["ttl", "window", "expiry"]),
    ("schedule", &["cron", "every", "interval", "periodic"]),
    ("rate_limit", &["rate", "throttle"]),
    ("on_failure", &["error"]),
    ("when", &["filter"]),
    ("key", &["id"]),
];

/// Returns the advice for another library's option that is set on the worker or on each job here.
fn advice(name: &str) -> Option<&'static str> {
    name.split('_').find_map(|word| match word {
        "topic" | "topics" => Some("pass the topic to the worker, as in `.consume::<handler>(\"orders\")`"),
        "group" => Some("a handler's Kafka group is its consumer's name; to choose another, call `.group_for::<handler>(\"name\")` on the worker"),
        "replaces" | "predecessor" => Some("to take over from another consumer, give the worker a `Predecessor`"),
        "backoff" | "jitter" => Some(
            "retries always back off exponentially, until `retry_for` ends; to choose one delay, return `handstamp::retry_after`",
        ),
        "dry" | "shadow" => Some(
            "a handler always commits; try it with `handstamp::testing`, or under another consumer name on a copy of the database",
        ),
        "unique" => Some("to run a job only once, submit it with `Job::id`"),
        "priority" => Some(
            "jobs have no priorities: give bulk jobs one `Job::key` and `order = none`, so that others do not wait behind them, \
             or give urgent jobs their own handler",
        ),
        _ => None,
    })
}

/// Returns the options that an unknown name may stand for: a misspelt one, or those that one of its words names.
fn similar_options(name: &str) -> Vec<&'static str> {
    if let Some(option) = nearest(name, &OPTIONS) {
        return vec![option];
    }
    let has = |word: &str| name.split('_').any(|part| part == word);
    let named = OPTIONS
        .into_iter()
        .filter(|option| option.split('_').any(|word| word.len() > 3 && has(word)) || has(option));
    let synonyms = SYNONYMS.into_iter().filter(|(_, words)| words.iter().any(|word| has(word)));
    let mut options: Vec<_> = synonyms.map(|(option, _)| option).chain(named).collect();
    options.sort_unstable();
    options.dedup();
    options
}

/// The attribute's arguments. Values remain raw tokens until they are read.
pub struct Args {
    entries: Vec<Arg>,
    /// Options that misspelt names probably stand for.
    misspelt: Vec<&'static str>,
}

struct Arg {
    name: Ident,
    /// `None` if the value was malformed, in which case the error is already reported.
    value: Option<TokenStream>,
}

impl Args {
    pub fn parse(tokens: TokenStream, errors: &mut Errors) -> Self {
        let mut args = Self { entries: Vec::new(), misspelt: Vec::new() };
        let parser = |input: ParseStream| {
            while !input.is_empty() {
                let tokens = expression(input)?;
                let comma = input.parse::<Option<Token![,]>>()?;
                if tokens.is_empty() {
                    errors.report(comma, "expected `name = value` before this comma");
                } else if let Some(arg) = errors.collect_error(arg.parse2(tokens)) {
                    args.add(arg, errors);
                }
            }
            Ok(())
        };
        let parsed = parser.parse2(ungroup(tokens));
        errors.collect_error(parsed);
        args
    }

    fn add(&mut self, arg: Arg, errors: &mut Errors) {
        let name = arg.name.to_string();
        if !OPTIONS.contains(&name.as_str()) {
            let meant = similar_options(&name);
            let hint = if let Some(advice) = advice(&name) {
                advice.to_owned()
            } else if meant.is_empty() {
                "the documentation of `#[idempotent]` lists the options".to_owned()
            } else if meant == ["attempts"] {
                "did you mean `attempts`? It needs `retry_for`, as in `attempts = 5, retry_for = \"24 hours\"`".to_owned()
            } else {
                format!("did you mean `{}`?", meant.join("` or `"))
            };
            errors.report(arg.name, format!("unknown option `{name}`; {hint}"));
            self.misspelt.extend(meant);
        } else if self.entries.iter().any(|other| other.name == name) {
            errors.report(arg.name, format!("duplicate option `{name}`"));
        } else {
            if arg.value.is_none() {
                let shape = if PARENTHESIZED.contains(&name.as_str()) { "(…)" } else { " = …" };
                errors.report(&arg.name, format!("`{name}` requires a value; write `{name}{shape}`"));
            }
            self.entries.push(arg);
        }
    }

    /// Returns whether the option is present, even if malformed or misspelt.
    pub fn has(&self, name: &str) -> bool {
        self.entries.iter().any(|arg| arg.name == name) || self.misspelt.contains(&name)
    }

    /// Parses an option's value, and reports it if it is invalid.
    pub fn read<T>(
        &self,
        name: &'static str,
        parse: impl FnOnce(ParseStream) -> Result<T>,
        errors: &mut Errors,
    ) -> Parsed<T> {
        let tokens = self.entries.iter().find(|arg| arg.name == name).and_then(|arg| arg.value.clone());
        let value = tokens.clone().and_then(|tokens| errors.collect_error(parse_value(tokens, parse)));
        Parsed { site: Site { name, is_present: self.has(name), tokens }, value }
    }
}

/// One option of the attribute, parsed.
pub struct Parsed<T> {
    pub site: Site,
    /// `None` if the option is absent or invalid.
    pub value: Option<T>,
}

impl<T> Parsed<T> {
    /// Returns whether the user wrote the option, even if malformed or misspelt.
    pub fn is_present(&self) -> bool {
        self.site.is_present
    }

    /// Returns whether the user wrote a value for the option, even an invalid one.
    pub fn is_assigned(&self) -> bool {
        self.site.tokens.is_some()
    }

    pub fn is(&self, value: &T) -> bool
    where
        T: PartialEq,
    {
        self.value.as_ref() == Some(value)
    }

    /// Reports an error at the option's value. Does nothing if the user wrote none.
    pub fn reject(&self, message: impl Display, errors: &mut Errors) {
        self.site.reject(message, errors);
    }
}

/// An option's name and location, regardless of its type.
pub struct Site {
    pub name: &'static str,
    is_present: bool,
    tokens: Option<TokenStream>,
}

impl Site {
    /// Reports an error at the option's value. Does nothing if the user wrote none.
    pub fn reject(&self, message: impl Display, errors: &mut Errors) {
        if let Some(tokens) = &self.tokens {
            errors.report(tokens, message);
        }
    }
}

fn parse_value<T>(value: TokenStream, parse: impl FnOnce(ParseStream) -> Result<T>) -> Result<T> {
    // Wrap the value in parentheses, so that an unexpected end of input is reported at its last token instead of
    // the whole attribute.
    let last = value.clone().into_iter().last().map(|token| token.span());
    let mut group = Group::new(Delimiter::Parenthesis, value);
    group.set_span(last.unwrap_or_else(Span::call_site));
    let parser = |input: ParseStream| {
        let content;
        parenthesized!(content in input);
        let value = parse(&content)?;
        if content.is_empty() { Ok(value) } else { Err(content.error("expected a comma before this")) }
    };
    parser.parse2(TokenTree::Group(group).into())
}

fn arg(input: ParseStream) -> Result<Arg> {
    // Accept keywords, because `crate` is an option name.
    let Ok(name) = input.call(Ident::parse_any) else {
        let tokens: TokenStream = input.parse()?;
        return Err(Error::new_spanned(
            tokens,
            "expected `name = value`, as in `consumer = \"wallet-credits\"`",
        ));
    };
    if PARENTHESIZED.iter().any(|option| name == option) && input.peek(token::Paren) {
        let content;
        parenthesized!(content in input);
        let value: TokenStream = content.parse()?;
        return Ok(Arg { name, value: Some(value).filter(|value| !value.is_empty()) });
    }
    let assigned = input.parse::<Option<Token![=]>>()?.is_some();
    let value: TokenStream = input.parse()?;
    Ok(Arg { name, value: (assigned && !value.is_empty()).then_some(value) })
}

/// Removes the invisible groups that `macro_rules!` puts around fragments such as `$x:literal` and `$x:expr`, so that
/// they parse like directly written tokens.
pub fn ungroup(tokens: TokenStream) -> TokenStream {
    tokens
        .into_iter()
        .flat_map(|token| match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::None => ungroup(group.stream()),
            TokenTree::Group(group) => {
                let mut inner = Group::new(group.delimiter(), ungroup(group.stream()));
                inner.set_span(group.span());
                TokenTree::Group(inner).into()
            }
            token => token.into(),
        })
        .collect()
}

/// Parses exactly one string literal. `what` names it in the error message.
pub fn string(input: ParseStream, what: &str) -> Result<LitStr> {
    let tokens = expression(input)?;
    syn::parse2(tokens.clone())
        .map_err(|_| Error::new_spanned(tokens, format!("{what} must be a string literal")))
}

/// Consumes the tokens up to the next comma.
pub fn expression(input: ParseStream) -> Result<TokenStream> {
    let mut tokens = TokenStream::new();
    while !input.is_empty() && !input.peek(Token![,]) {
        tokens.extend([TokenTree::parse(input)?]);
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_unknown_option_suggests_the_nearest_ones() {
        for (name, options) in [
            ("atempts", &["attempts"][..]),
            ("max_attempts", &["attempts"]),
            ("max_retries", &["attempts"]),
            ("retry", &["attempts", "retry_for"]),
            ("batch_size", &["batch"]),
            ("idempotency_key", &["key"]),
            ("on_error", &["on_failure"]),
            ("colour", &[]),
        ] {
            assert_eq!(super::similar_options(name), options, "{name}");
        }
    }
}
