//! The validated model of a handler and its options. Code generation needs no further checks.

use proc_macro2::{Span, TokenStream, TokenTree};
use syn::parse::{Parse as _, ParseStream, Parser as _};
use syn::{Error, LitStr, Path, parse_quote};

use crate::args::{Args, string};
use crate::errors::Errors;
use crate::filter::Filter;
use crate::format::Format;
use crate::function::Function;
use crate::handler::Handler;
use crate::key::Key;
use crate::setting::{OFF, PARK, Setting};
use crate::version::Version;
use crate::window;

const REQUIRED: [(&str, &str); 2] = [
    ("consumer", "add the name to store its keys under, such as `consumer = \"wallet-credits\"`"),
    ("key", "add the value that identifies an event, such as `key = header(\"event_id\")`"),
];
const LONGEST_NAME: usize = 200;

pub struct Model {
    /// The runtime crate's path.
    pub root: Path,
    pub consumer: LitStr,
    pub key: Key,
    pub format: Option<Format>,
    pub filter: Option<Filter>,
    /// The source of the event time, if configured.
    pub event_time: Option<Key>,
    /// The version rule, if configured.
    pub version: Option<Version>,
    pub settings: Vec<Setting>,
    pub handler: Handler,
}

impl Model {
    /// Validates the attribute and the function, collecting all errors.
    pub fn check(attribute: TokenStream, function: &Function) -> Result<Self, Errors> {
        let mut errors = Errors::default();
        let args = Args::parse(attribute, &mut errors);
        // Use the attribute's location with the function's hygiene. The plain call site would add a note about macros
        // to each error.
        let place = Span::call_site().resolved_at(function.name().span());
        for (name, remedy) in REQUIRED {
            if !args.has(name) {
                errors.report_missing(place, format!("missing option `{name}`; {remedy}"));
            }
        }
        let consumer = args.read("consumer", consumer, &mut errors);
        let key = args.read("key", Key::parse, &mut errors);
        let format = args.read("format", Format::parse, &mut errors);
        if let Some(Format::Protobuf(_)) = format {
            reject_json_pointers(&args, &mut errors);
        }
        let filter = args.read("when", Filter::parse, &mut errors);
        let event_time = args.read("event_time", event_time, &mut errors);
        let version = Version::read(&args, &mut errors);
        let mut settings = Setting::read_all(&args, &mut errors);
        settings.extend(window::check(&args, &mut errors).map(Setting::RetentionMs));
        contradictions(&args, &mut errors);
        in_sequence(&args, &mut errors);
        stored_first(&args, &mut errors);
        not_remembered(&args, &mut errors);
        needs_retention(&args, &mut errors);
        by_day(key.as_ref(), &args, &mut errors);
        settings.extend(key.as_ref().and_then(|key| collisions(key, &args, &mut errors)));
        outside(&args, &mut errors);
        let handler = Handler::check(function, args.has("effect"), &mut errors);
        let root = root(&args, &mut errors);
        let model = || {
            Some(Self {
                root: root?,
                consumer: consumer?,
                key: key?,
                format,
                filter,
                event_time,
                version,
                settings,
                handler: handler?,
            })
        };
        errors.finish(model())
    }
}

/// Returns the runtime crate's path. `crate = …` overrides it for a renamed or re-exported dependency.
fn root(args: &Args, errors: &mut Errors) -> Option<Path> {
    if !args.has("crate") {
        return Some(parse_quote!(::handstamp));
    }
    let path = |input: ParseStream| {
        let tokens: TokenStream = input.parse()?;
        Path::parse_mod_style.parse2(tokens.clone()).map_err(|_| {
            let message = "`crate` must be the unquoted path of handstamp, such as `crate = ::stamps`";
            Error::new_spanned(tokens, message)
        })
    };
    args.read("crate", path, errors)
}

/// Rejects options that read JSON from a Protobuf payload, which has no field names.
fn reject_json_pointers(args: &Args, errors: &mut Errors) {
    for name in ["key", "when", "event_time", "newer", "sequence"] {
        if let Some(value) = args.value(name)
            && ["json", "content_hash", "stripe", "stripe_object"].iter().any(|form| mentions(value, form))
        {
            errors.report(
                value,
                format!("`{name}` cannot read JSON with `format = protobuf`; read a header instead"),
            );
        }
    }
}

/// Rejects options about parking if `on_failure` disables it.
fn contradictions(args: &Args, errors: &mut Errors) {
    let is = |name, word: &str| args.value(name).is_some_and(|value| value.to_string() == word);
    let Some(policy) = ["block", "stop"].into_iter().find(|policy| is("on_failure", policy)) else { return };
    let mut refuse = |name, remedy: &str| {
        if let Some(value) = args.value(name) {
            errors.report(value, format!("`on_failure = {policy}` disables parking; {remedy}"));
        }
    };
    refuse("park_limit", "remove `park_limit`");
    refuse("retry_for", "remove `retry_for`");
    for name in ["on_collision", "on_tombstone", "on_late"] {
        if is(name, PARK.word()) {
            refuse(name, &format!("remove `{name}` or use `{name} = skip`"));
        }
    }
    if is("on_unknown", PARK.word()) {
        refuse("on_unknown", "use `on_unknown = retry`");
    }
    if is("on_stuck", PARK.word()) {
        refuse("on_stuck", "remove `on_stuck`");
    }
    if policy == "block"
        && let Some(attempts) = args.value("attempts")
    {
        let message = "`on_failure = block` retries indefinitely; remove `attempts`";
        errors.report(attempts, message);
    }
}

/// Validates the options for external calls. The user must choose how to handle a call with an unknown outcome.
fn outside(args: &Args, errors: &mut Errors) {
    match (args.value("effect"), args.value("on_unknown")) {
        (Some(effect), None) if !args.has("on_unknown") && !args.has("check") => {
            let message = "`effect` requires a policy for calls with an unknown outcome, such as after a crash; add \
                           `on_unknown = retry` if the provider accepts an idempotency key, `check = path` if you can \
                           query the provider, or else `on_unknown = park`";
            errors.report(effect, message);
        }
        (Some(_), Some(on_unknown)) if args.has("check") => {
            let message = "`check` already resolves calls with an unknown outcome; remove `on_unknown`";
            errors.report(on_unknown, message);
        }
        (None, Some(on_unknown)) if !args.has("effect") => {
            let message = "`on_unknown` applies only to external calls; add `effect = lease(\"60 seconds\")` or remove \
                           `on_unknown`";
            errors.report(on_unknown, message);
        }
        _ => {}
    }
    if let (false, Some(check)) = (args.has("effect"), args.value("check")) {
        let message =
            "`check` applies only to external calls; add `effect = lease(\"60 seconds\")` or remove `check`";
        errors.report(check, message);
    }
    if let (true, Some(around)) = (args.has("effect"), args.value("around")) {
        let message = "`around` runs inside the handler's transaction, and an external call has none; remove `around`, and \
                       record its statements in the handler's `Effects`";
        errors.report(around, message);
    }
    if let (true, Some(batch)) = (args.has("effect"), args.value("batch")) {
        let message = "`effect = lease(…)` runs one transaction per message; remove `batch`";
        errors.report(batch, message);
    }
}

/// Checks that `sequence` has ordered messages, and may park those that arrive early.
fn in_sequence(args: &Args, errors: &mut Errors) {
    let Some(sequence) = args.value("sequence") else { return };
    let is = |name, word: &str| args.value(name).is_some_and(|value| value.to_string() == word);
    if is("order", "none") {
        let message = "`sequence` requires ordered messages; remove `order = none` or use `order = key`";
        errors.report(sequence, message);
    }
    if let Some(policy) = ["block", "stop"].into_iter().find(|policy| is("on_failure", policy)) {
        let message = format!(
            "`sequence` parks early events, but `on_failure = {policy}` disables parking; remove `on_failure`"
        );
        errors.report(sequence, message);
    }
}

/// Validates the options for `mode = stored`, where workers process messages concurrently and independently of their
/// partition.
fn stored_first(args: &Args, errors: &mut Errors) {
    let is = |name, word: &str| args.value(name).is_some_and(|value| value.to_string() == word);
    if !is("mode", "stored") {
        if let Some(workers) = args.value("workers") {
            let message = "`workers` requires `mode = stored`; add that or remove `workers`. Otherwise, the partitions \
                           and the pool size set the concurrency";
            errors.report(workers, message);
        }
        return;
    }
    let mut refuse = |name, remedy: &str| {
        if let Some(value) = args.value(name) {
            errors.report(value, format!("`mode = stored` {remedy}"));
        }
    };
    if is("order", "partition") {
        refuse(
            "order",
            "processes a partition's messages concurrently; remove `order` to order them by message key, or use `order \
             = none`",
        );
    }
    if ["block", "stop"].iter().any(|policy| is("on_failure", policy)) {
        refuse(
            "on_failure",
            "commits the offset before the handler runs, so failed messages are always parked; remove `on_failure`",
        );
    }
    refuse(
        "on_stuck",
        "retries database failures indefinitely and blocks only the same message key; remove `on_stuck`",
    );
    refuse(
        "sequence",
        "processes messages in arrival order and cannot wait for a version; remove `sequence` or `mode`",
    );
}

/// Rejects options that need stored keys under `mode = upsert`, which stores none.
fn not_remembered(args: &Args, errors: &mut Errors) {
    if !args.value("mode").is_some_and(|mode| mode.to_string().starts_with("upsert")) {
        return;
    }
    for name in ["retention", "redelivered_by", "on_collision", "on_late", "event_time", "inbox", "effect"] {
        if let Some(value) = args.value(name) {
            errors.report(value, format!("`mode = upsert` stores no keys; remove `{name}` or `mode`"));
        }
    }
}

/// Rejects options about expired events if keys are retained indefinitely.
fn needs_retention(args: &Args, errors: &mut Errors) {
    if args.has("retention") || args.has("redelivered_by") {
        return;
    }
    for name in ["on_late", "event_time"] {
        if let Some(value) = args.value(name) {
            let message = format!(
                "`{name}` has no effect while keys are retained indefinitely; add a limit such as `retention = \"14 \
                 days\"`, or remove `{name}`"
            );
            errors.report(value, message);
        }
    }
}

/// Checks that `inbox = by_day` has a UUID key, which supplies the timestamp, and a finite retention.
fn by_day(key: Option<&Key>, args: &Args, errors: &mut Errors) {
    let Some(value) = args.value("inbox").filter(|value| value.to_string() == "by_day") else { return };
    if key.is_some_and(|key| !matches!(key, Key::Uuid(_))) {
        let message = "`inbox = by_day` requires a version 7 UUID key, such as `key = uuid(header(\"event_id\"))`; \
                       change `key` or remove `inbox`";
        errors.report(value, message);
    }
    if !args.has("retention") && !args.has("redelivered_by") {
        let message = "`inbox = by_day` requires a retention period; add one such as `retention = \"14 days\"`, or \
                       remove `inbox`";
        errors.report(value, message);
    }
}

/// Parses the source of the event time, which must be a single header or JSON field.
fn event_time(input: ParseStream) -> syn::Result<Key> {
    let start = input.fork();
    let source: Key = input.parse()?;
    if let Key::Header(_) | Key::HttpHeader(_) | Key::Json(_) = source {
        return Ok(source);
    }
    let message = "`event_time` must be a header or one JSON pointer, such as `json(\"/created_at\")`";
    Err(Error::new_spanned(start.parse::<TokenStream>()?, message))
}

/// Validates `on_collision` against the key. If the option is absent, returns the default that the key implies.
fn collisions(key: &Key, args: &Args, errors: &mut Errors) -> Option<Setting> {
    let by_definition = key.is_of_content_or_place();
    if let Some(given) = args.value("on_collision") {
        if by_definition {
            let message =
                "a key that contains `content_hash` or `position` cannot collide; remove `on_collision`";
            errors.report(given, message);
        }
        return None;
    }
    // A Stripe event's `pending_webhooks` count may change between deliveries. Under `stripe_object`, two events about
    // one change also share a key but differ in payload.
    let is_rewritten = |key| ["stripe", "stripe_object"].iter().any(|recipe| mentions(key, recipe));
    let rewritten = args.value("key").is_some_and(is_rewritten);
    (by_definition || rewritten).then_some(Setting::OnCollision(OFF))
}

/// Returns whether a key expression contains `word` outside a `with(…)` path.
fn mentions(tokens: &TokenStream, word: &str) -> bool {
    let mut before_path = false;
    tokens.clone().into_iter().any(|token| {
        let is_path =
            std::mem::replace(&mut before_path, matches!(&token, TokenTree::Ident(ident) if ident == "with"));
        match token {
            TokenTree::Group(group) => !is_path && mentions(&group.stream(), word),
            TokenTree::Ident(ident) => ident == word,
            TokenTree::Punct(_) | TokenTree::Literal(_) => false,
        }
    })
}

/// Parses the consumer name. It becomes the Kafka group id and part of idempotency keys, so only portable characters
/// are allowed.
fn consumer(input: ParseStream) -> syn::Result<LitStr> {
    let literal = string(input, "`consumer`")?;
    let name = literal.value();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let problem = match name.chars().find(|c| !is_plain(*c)) {
        Some(c) => format!("contains {c:?}"),
        None if name.is_empty() => "is empty".to_owned(),
        None if name.len() > LONGEST_NAME => format!("has {} characters", name.len()),
        None => return Ok(literal),
    };
    let message = format!(
        "the consumer name {problem}; use 1 to {LONGEST_NAME} characters from a-z, A-Z, 0-9, `.`, \
                           `_` and `-`"
    );
    Err(Error::new(literal.span(), message))
}
