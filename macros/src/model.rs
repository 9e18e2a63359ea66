//! The validated model of a handler and its options. Code generation needs no further checks.

use proc_macro2::{Span, TokenStream};
use syn::parse::{ParseStream, Parser as _};
use syn::{Error, LitStr, Path, parse_quote};

use crate::args::Args;
use crate::errors::Errors;
use crate::filter::Filter;
use crate::format::Format;
use crate::function::Function;
use crate::handler::Handler;
use crate::key::Key;
use crate::keyword::Keyword;
use crate::options::{EventTime, Mode, Options};
use crate::rules;
use crate::setting::Setting;
use crate::version::Version;
use crate::window::Source;

const REQUIRED: [(&str, &str); 2] = [
    ("consumer", "add the name to store its keys under, such as `consumer = \"wallet-credits\"`"),
    (
        "key",
        "add the value that identifies an event, such as `key = header(\"event_id\")`, or `key = job_id` for a job",
    ),
];
/// The default number of stored messages to process concurrently.
const DEFAULT_WORKERS: u16 = 4;

pub struct Model {
    /// The runtime crate's path.
    pub root: Path,
    pub consumer: LitStr,
    pub key: Key,
    pub format: Option<Format>,
    pub filter: Option<Filter>,
    /// The header or JSON field with the event time, if configured.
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
        let span = Span::call_site().resolved_at(function.name().span());
        for (name, remedy) in REQUIRED {
            if !args.has(name) {
                errors.report_missing(span, format!("missing option `{name}`; {remedy}"));
            }
        }
        let (options, invalid) = Options::parse(&args);
        rules::check(&options, invalid, &mut errors);
        let is_request = options.key.value.as_ref().is_some_and(Key::is_request);
        let handler = Handler::check(function, options.effect.is_present(), is_request, &mut errors);
        let root = root(&args, &mut errors);
        let model = || {
            Some(Self {
                root: root?,
                settings: settings(&options),
                consumer: options.consumer.value?,
                key: options.key.value?,
                format: options.format.value,
                filter: options.when.value,
                event_time: match options.event_time.value {
                    Some(EventTime::Field(field)) => Some(field),
                    Some(EventTime::InKey) | None => None,
                },
                version: options.newer.value.or(options.sequence.value),
                handler: Handler {
                    hook_state: options.around.value.and_then(|(_, state)| state),
                    ..handler?
                },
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
    args.read("crate", path, errors).value
}

/// Lists the settings that the user wrote, followed by those that other options imply.
fn settings(options: &Options) -> Vec<Setting> {
    let mode = options.mode.value.as_ref().map(|mode| match mode {
        Mode::Stored => Setting::Stored(options.workers.value.unwrap_or(DEFAULT_WORKERS)),
        Mode::Upsert(reason) => Setting::Upsert(reason.clone()),
    });
    let retention = match &options.retention.value {
        Some(retention) => Some(retention.milliseconds),
        None => options.slowest_source().map(Source::required_retention),
    };
    // With `volatile`, the user has named what varies, so the rest can be compared.
    let varies = |key: &Key| key.payload_varies() && !options.volatile.is_assigned();
    let ignores_collisions = !options.on_collision.is_assigned()
        && options.key.value.as_ref().is_some_and(|key| key.cannot_collide() || varies(key));
    [
        options.order.value.map(Setting::Order),
        options.attempts.value.map(Setting::Attempts),
        options.retry_for.value.map(Setting::RetryForMs),
        options.timeout.value.map(Setting::TimeoutMs),
        options.batch.value.map(Setting::Batch),
        options.isolation.value.map(Setting::Isolation),
        options.on_failure.value.map(Setting::OnFailure),
        options.breaker.value.map(|_| Setting::NoBreaker),
        options.park_limit.value.map(Setting::ParkLimit),
        options.start_at.value.map(Setting::StartAt),
        options.on_tombstone.value.map(Setting::OnTombstone),
        options.on_out_of_range.value.map(Setting::OnOutOfRange),
        options.on_collision.value.map(Setting::OnCollision),
        options.volatile.value.clone().map(Setting::Volatile),
        options.on_late.value.map(Setting::OnLate),
        matches!(options.event_time.value, Some(EventTime::InKey)).then_some(Setting::TimeInKey),
        options.on_stuck.value.map(Setting::OnStuck),
        options.inbox.value.map(|()| Setting::ByDay),
        options.effect.value.map(Setting::LeaseMs),
        options.on_unknown.value.map(Setting::OnUnknown),
        options.check.value.clone().map(Setting::Check),
        options.rate_limit.value.map(Setting::RateLimit),
        options.around.value.clone().map(|(path, _)| Setting::Around(path)),
        options.on_dead.value.clone().map(Setting::OnDead),
        options.forward.value.clone().map(Setting::Forward),
        options.tenant.value.clone().map(Setting::Tenant),
        options.per_tenant.value.map(Setting::PerTenant),
        options.workers.value.filter(|_| !matches!(mode, Some(Setting::Stored(_)))).map(Setting::Workers),
        options.schedule.value.clone().map(Setting::Schedule),
        options.key.value.as_ref().is_some_and(Key::is_request).then_some(Setting::Request),
        mode,
        retention.map(Setting::RetentionMs),
        ignores_collisions.then_some(Setting::OnCollision(Keyword::Off)),
    ]
    .into_iter()
    .flatten()
    .collect()
}
