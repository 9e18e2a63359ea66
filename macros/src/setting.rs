//! Expands optional settings such as `order`, `attempts` and the `on_*` policies, and formats them for the
//! handler's documentation.

use std::fmt;

use proc_macro2::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{LitStr, Path};

use crate::keyword::Keyword;
use crate::rate_limit::RateLimit;
use crate::schedule::Declared;
use crate::tenant::{PerTenant, TenantSource};
use crate::{duration, ignored};

/// A validated option. Omitted options use the runtime's defaults.
pub enum Setting {
    Order(Keyword),
    Attempts(u32),
    /// 0 disables scheduled retries.
    RetryForMs(u64),
    TimeoutMs(u64),
    Batch(usize),
    Isolation(Keyword),
    OnFailure(Keyword),
    NoBreaker,
    /// 0 disables the limit.
    ParkLimit(u32),
    StartAt(Keyword),
    OnTombstone(Keyword),
    OnOutOfRange(Keyword),
    OnCollision(Keyword),
    /// The pointers that the collision check ignores.
    Volatile(Vec<LitStr>),
    OnLate(Keyword),
    /// `event_time = key`.
    TimeInKey,
    OnStuck(Keyword),
    RetentionMs(u64),
    ByDay,
    LeaseMs(u64),
    OnUnknown(Keyword),
    /// The function that determines an external call's outcome.
    Check(Path),
    RateLimit(RateLimit),
    /// The hook that wraps each handler call.
    Around(Path),
    /// The handler of a job's final failure.
    OnDead(Path),
    /// The headers that follow-up work inherits.
    Forward(Vec<LitStr>),
    Tenant(TenantSource),
    PerTenant(PerTenant),
    /// The number of jobs to run concurrently.
    Workers(u16),
    Schedule(Declared),
    /// Implied by `key = idempotency_key`.
    Request,
    /// The number of stored messages to process concurrently.
    Stored(u16),
    /// The user's explanation of why the handler is safe to repeat.
    Upsert(LitStr),
}

impl Setting {
    /// Generates a method call on `Options`. `root` is the runtime crate's path.
    pub fn expand(&self, root: &Path) -> TokenStream {
        match self {
            Self::Order(keyword) => quote!(.order(#root::__private::Order::#keyword)),
            Self::Attempts(attempts) => quote!(.attempts(#attempts)),
            Self::RetryForMs(milliseconds) => quote!(.retry_for_ms(#milliseconds)),
            Self::TimeoutMs(milliseconds) => quote!(.timeout_ms(#milliseconds)),
            Self::Batch(messages) => quote!(.batch(#messages)),
            Self::OnFailure(keyword) => quote!(.on_failure(#root::__private::OnFailure::#keyword)),
            Self::NoBreaker => quote!(.without_breaker()),
            Self::ParkLimit(messages) => quote!(.park_limit(#messages)),
            Self::StartAt(keyword) => quote!(.start_at(#root::__private::StartAt::#keyword)),
            Self::OnTombstone(keyword) => quote!(.on_tombstone(#root::__private::OnTombstone::#keyword)),
            Self::OnOutOfRange(keyword) => quote!(.on_out_of_range(#root::__private::OnOutOfRange::#keyword)),
            Self::OnCollision(keyword) => quote!(.on_collision(#root::__private::OnCollision::#keyword)),
            Self::Volatile(pointers) => quote!(.volatile(&[#(#pointers),*])),
            Self::OnLate(keyword) => quote!(.on_late(#root::__private::OnLate::#keyword)),
            Self::Isolation(keyword) => quote!(.isolation(#root::__private::Isolation::#keyword)),
            Self::OnStuck(keyword) => quote!(.on_stuck(#root::__private::OnStuck::#keyword)),
            Self::RetentionMs(milliseconds) => quote!(.retention_ms(#milliseconds)),
            Self::TimeInKey => quote!(.time_in_key()),
            Self::ByDay => quote!(.by_day()),
            Self::LeaseMs(milliseconds) => quote!(.lease_ms(#milliseconds)),
            Self::OnUnknown(keyword) => quote!(.on_unknown(#root::__private::OnUnknown::#keyword)),
            Self::Check(_) => quote!(.on_unknown(#root::__private::OnUnknown::Check)),
            Self::RateLimit(RateLimit { calls, period_ms }) => quote!(.rate_limit(#calls, #period_ms)),
            Self::Around(_) | Self::OnDead(_) => TokenStream::new(),
            Self::Forward(names) => quote!(.forward(&[#(#names),*])),
            Self::Tenant(source) => source.expand(root),
            Self::PerTenant(limits) => limits.expand(),
            Self::Workers(workers) => quote!(.job_workers(#workers)),
            Self::Schedule(Declared { encoded, .. }) => quote!(.schedule(#encoded)),
            Self::Request => quote!(.request()),
            Self::Stored(workers) => quote!(.stored(#workers)),
            Self::Upsert(_) => quote!(.upsert()),
        }
    }
}

/// Formats the option in attribute syntax.
impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Order(keyword) => write!(f, "order = {keyword}"),
            Self::Attempts(attempts) => write!(f, "attempts = {attempts}"),
            Self::RetryForMs(0) => write!(f, "retry_for = off"),
            Self::RetryForMs(milliseconds) => {
                write!(f, "retry_for = \"{}\"", duration::format(*milliseconds))
            }
            Self::TimeoutMs(milliseconds) => write!(f, "timeout = \"{}\"", duration::format(*milliseconds)),
            Self::Batch(messages) => write!(f, "batch = {messages}"),
            Self::OnFailure(keyword) => write!(f, "on_failure = {keyword}"),
            Self::NoBreaker => write!(f, "breaker = off"),
            Self::ParkLimit(0) => write!(f, "park_limit = off"),
            Self::ParkLimit(messages) => write!(f, "park_limit = {messages}"),
            Self::StartAt(keyword) => write!(f, "start_at = {keyword}"),
            Self::OnTombstone(keyword) => write!(f, "on_tombstone = {keyword}"),
            Self::OnOutOfRange(keyword) => write!(f, "on_out_of_range = {keyword}"),
            Self::OnCollision(keyword) => write!(f, "on_collision = {keyword}"),
            Self::Volatile(pointers) => write!(f, "volatile = {}", ignored::list_to_source(pointers)),
            Self::TimeInKey => write!(f, "event_time = key"),
            Self::OnLate(keyword) => write!(f, "on_late = {keyword}"),
            Self::Isolation(keyword) => write!(f, "isolation = {keyword}"),
            Self::OnStuck(keyword) => write!(f, "on_stuck = {keyword}"),
            Self::ByDay => write!(f, "inbox = by_day"),
            Self::LeaseMs(milliseconds) => {
                write!(f, "effect = lease(\"{}\")", duration::format(*milliseconds))
            }
            Self::OnUnknown(keyword) => write!(f, "on_unknown = {keyword}"),
            Self::Check(path) => {
                write!(f, "check = {}", path.to_token_stream().to_string().replace(' ', ""))
            }
            Self::Around(path) => {
                write!(f, "around = {}", path.to_token_stream().to_string().replace(' ', ""))
            }
            Self::OnDead(path) => {
                write!(f, "on_dead = {}", path.to_token_stream().to_string().replace(' ', ""))
            }
            Self::RateLimit(limit) => write!(f, "rate_limit = {limit}"),
            Self::Forward(names) => write!(f, "forward = {}", ignored::list_to_source(names)),
            Self::Tenant(source) => write!(f, "tenant = {source}"),
            Self::PerTenant(limits) => limits.fmt(f),
            Self::Workers(workers) => write!(f, "workers = {workers}"),
            Self::Schedule(Declared { source, .. }) => write!(f, "schedule = {source}"),
            Self::Request => write!(f, "key = idempotency_key"),
            Self::Stored(workers) => write!(f, "mode = stored, workers = {workers}"),
            Self::Upsert(reason) => write!(f, "mode = upsert({:?})", reason.value()),
            Self::RetentionMs(milliseconds) => {
                write!(f, "retention = \"{}\"", duration::format(*milliseconds))
            }
        }
    }
}
