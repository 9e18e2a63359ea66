//! Splits a handler into its constants and its code. Only this file is compiled once per handler.

use std::any::{Any, TypeId};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::effects::EffectsStore;
use super::follow_up::FailureHandler;
use super::handler::{Handler, OnLate, OnTombstone, Options, Outcome};
use super::request::{self, Reply};
use super::{Access, Hook, Inbox, Store};
use crate::failure::{Failure, FailureKind};
use crate::status::heartbeats::ReapplyTerms;
use crate::transaction::IDLE_MARGIN;
use handstamp_core::error::BoxError;
use handstamp_core::filter::Filter;
use handstamp_core::format::Format;
use handstamp_core::key::{Comparison, Key, KeyError, KeySource, Spelling, TimeSource, fingerprint_as};
use handstamp_core::message::{Arguments, Message, Span};
use handstamp_core::version::VersionGuard;
use handstamp_flow::Fingerprint;

pub type DatabaseOf<H> = <<H as Handler>::Access as Access>::Database;
pub type NeedsOf<H> = <<H as Handler>::Arguments as Arguments>::Needs;
type EffectsOf<H> = <DatabaseOf<H> as EffectsStore>::Effects;

/// The constants of a [`Handler`], its arguments and its [`Access`].
#[expect(clippy::struct_excessive_bools, reason = "they are independent constants")]
pub struct HandlerSpec {
    pub consumer: &'static str,
    pub path: &'static str,
    pub key: KeySource,
    /// The shorthand by which the attribute names the key, if any.
    pub(crate) key_name: Option<&'static str>,
    pub format: Option<Format>,
    pub(crate) type_id: TypeId,
    pub filter: Filter,
    pub event_time: Option<KeySource>,
    pub versions: Option<VersionGuard>,
    /// The options as declared. `Consumer::options` returns the effective ones.
    pub options: Options,
    pub on_dead: Option<FailureHandler>,
    /// How long a call can take before the server may have ended its transaction.
    pub(crate) expiry: Duration,
    pub(crate) span: Span,
    pub(crate) needs_payload: bool,
    pub(crate) reads_protobuf: bool,
    pub needs_position: bool,
    pub(crate) takes_period: bool,
    /// Whether its statements are written after all calls of a transaction.
    pub(crate) records: bool,
    pub has_hook: bool,
    /// Whether consecutive calls of a batch run in one savepoint.
    pub(crate) shares_savepoint: bool,
    pub(crate) publishes: bool,
    /// Extracts the handler's arguments from one message.
    pub(crate) extract: fn(&Message, &Key) -> Result<Extracted, BoxError>,
}

impl HandlerSpec {
    /// Returns `None` if an applied event must not run again. A version would skip it, and an external call be repeated.
    pub fn reapply_terms(&self) -> Option<ReapplyTerms> {
        let terms = ReapplyTerms {
            has_filter: !matches!(self.filter, Filter::Everything),
            has_outputs: self.publishes,
        };
        (self.options.lease.is_none() && self.versions.is_none() && !self.options.upsert).then_some(terms)
    }

    pub(crate) fn fingerprint(&self, message: &Message) -> Fingerprint {
        self.fingerprint_as(message, None)
    }

    pub(crate) fn fingerprint_as(&self, message: &Message, spelling: Option<&Spelling>) -> Fingerprint {
        let comparison = Comparison {
            key: &self.key,
            volatile: self.options.volatile,
            reads_protobuf: self.reads_protobuf,
        };
        let payload = fingerprint_as(comparison, message, spelling);
        if self.options.is_request { request::fingerprint(payload, message) } else { payload }
    }

    /// Returns a message's tenant, if the handler has the option.
    pub(crate) fn tenant(&self, message: &Message, is_job: bool) -> Result<Option<Vec<u8>>, KeyError> {
        self.options.tenant.map_or(Ok(None), |source| source.read(message, is_job))
    }

    /// Returns whether it takes a `Vec`, but needs one message at a time for its hook or for what its output inherits.
    pub(crate) fn is_unbatched(&self) -> bool {
        let inherits = !self.options.forward.is_empty() || (self.publishes && self.options.tenant.is_some());
        self.span == Span::Many && (self.has_hook || inherits)
    }

    pub(crate) fn on_tombstone(&self) -> OnTombstone {
        // Debezium sends an event for the delete before each tombstone.
        let default = if self.key.reads_change_events() { OnTombstone::Skip } else { OnTombstone::Park };
        self.options.on_tombstone.unwrap_or(default)
    }

    pub(crate) fn time_source(&self) -> TimeSource {
        let unnamed = if self.options.has_time_in_key { TimeSource::Key } else { TimeSource::Inferred };
        self.event_time.map_or(unnamed, TimeSource::Field)
    }

    /// Returns whether an event that is republished after its key was pruned would apply again, although the attribute does
    /// not allow that. Only a handler with `key = job_id` compiles so.
    pub fn overlooks_late_events(&self) -> bool {
        let Options { retention, on_late, by_day, .. } = self.options;
        let has_time =
            by_day || self.key.has_debezium() || !matches!(self.time_source(), TimeSource::Inferred);
        retention.is_some() && on_late != OnLate::Apply && !has_time
    }

    pub(crate) fn of<H: Handler<Arguments: Arguments>>() -> Self {
        // The attribute checks this earlier, unless an alias hides the `Option` or the `Caller`.
        const { assert_tombstones_arrive::<H>() };
        const { assert_caller_is_known::<H>() };
        Self {
            consumer: H::CONSUMER,
            path: H::path(),
            key: H::KEY,
            key_name: H::KEY_NAME,
            format: format_of::<H>(),
            type_id: TypeId::of::<H>(),
            filter: H::FILTER,
            event_time: H::EVENT_TIME,
            versions: H::VERSIONS,
            options: H::OPTIONS,
            on_dead: H::ON_DEAD,
            expiry: if is_remote::<DatabaseOf<H>>() {
                H::OPTIONS.timeout.saturating_add(IDLE_MARGIN)
            } else {
                Duration::MAX
            },
            span: H::Arguments::SPAN,
            needs_payload: H::Arguments::NEEDS_PAYLOAD,
            reads_protobuf: H::Arguments::READS_PROTOBUF,
            needs_position: H::Arguments::NEEDS_POSITION,
            takes_period: H::Arguments::TAKES_PERIOD,
            records: H::Access::RECORDS && H::AROUND.is_none(),
            has_hook: H::AROUND.is_some(),
            // A hook needs the connection between calls. SQLite has no round trips to save.
            shares_savepoint: H::TAKES_SAVEPOINT && H::AROUND.is_none() && is_remote::<DatabaseOf<H>>(),
            publishes: H::Access::PUBLISHES,
            extract: |message, key| Ok(Box::new(H::Arguments::read(message, key)?)),
        }
    }
}

/// Fails to compile if a handler takes `Caller`, but answers no requests.
#[expect(clippy::missing_panics_doc, reason = "it runs at compile time")]
pub const fn assert_caller_is_known<H: Handler<Arguments: Arguments>>() {
    assert!(
        H::OPTIONS.is_request || !H::Arguments::NEEDS_REQUEST,
        "only a handler with `key = idempotency_key` has a `Caller`; remove it, and put the user in the payload or a header"
    );
}

/// Fails to compile if a handler takes its payload as an `Option`, but no tombstone can reach it.
#[expect(clippy::missing_panics_doc, reason = "it runs at compile time")]
pub const fn assert_tombstones_arrive<H: Handler<Arguments: Arguments>>() {
    if !H::Arguments::WANTS_TOMBSTONES {
        return;
    }
    assert!(
        !H::OPTIONS.is_request,
        "the `Option` is never `None`, because a request always has a body; remove it"
    );
    assert!(
        !H::Arguments::NEEDS_PAYLOAD,
        "the `Option` is never `None`, because another argument needs a payload; make both optional, or neither"
    );
    assert!(
        !H::KEY.needs_payload(),
        "the `Option` is never `None`, because `key` reads the payload; remove it, or take the key from a header or \
         `position` under a new consumer name"
    );
    assert!(
        H::FILTER.can_give_for_tombstone(true),
        "the `Option` is never `None`, because `when` reads the payload; remove it, or select tombstones by a header or \
         `with(…)`"
    );
    if let Some(guard) = H::VERSIONS {
        assert!(
            !guard.version.needs_payload() && !guard.per.needs_payload(),
            "the `Option` is never `None`, because `newer` or `sequence` reads the payload; remove it, or take the version \
             from a header and the entity from the message key"
        );
    }
}

const fn is_remote<DB: Store>() -> bool {
    DB::WRITERS > 1
}

/// The arguments extracted from one message.
pub(crate) type Extracted = Box<dyn Any + Send>;

/// The arguments of one handler call.
pub(crate) enum Input {
    One(Extracted),
    Many(Vec<Extracted>),
}

/// What a handler call writes to.
pub(crate) enum Target<'a, DB: Store> {
    Transaction(&'a mut Inbox<DB>),
    /// The effects of an external call, which runs outside any transaction.
    Recording(&'a mut DB::Effects),
}

/// A handler's code, with its types erased.
pub(crate) trait Invoke<DB: Store>: Send + Sync {
    fn call<'a>(
        &'a self,
        input: Input,
        target: Target<'a, DB>,
    ) -> BoxFuture<'a, Result<Option<Reply>, Failure>>;

    fn call_in_savepoint<'a>(
        &'a self,
        input: Input,
        savepoint: &'a mut sqlx::Transaction<'_, DB>,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    fn needs(&self) -> &(dyn Any + Send + Sync);

    fn hook(&self) -> Option<Hook<DB>>;

    /// Calls the handler's `check`. Returns `None` if it has none.
    fn check<'a>(
        &'a self,
        input: Input,
        effects: &'a mut DB::Effects,
    ) -> BoxFuture<'a, Result<Option<bool>, Failure>>;
}

/// A handler and the application state that it takes.
pub(crate) struct Bound<H: Handler<Arguments: Arguments>>(pub(crate) NeedsOf<H>);

impl<H: Handler<Arguments: Arguments>> Bound<H> {
    fn arguments(&self, input: Input) -> Option<H::Arguments> {
        let restore = |extracted: Extracted| extracted.downcast().ok().map(|each| *each);
        match input {
            Input::One(one) => H::Arguments::of_one(restore(one)?, &self.0),
            Input::Many(many) => {
                H::Arguments::of_many(many.into_iter().map(restore).collect::<Option<_>>()?, &self.0)
            }
        }
    }
}

impl<H: Handler<Arguments: Arguments>> Invoke<DatabaseOf<H>> for Bound<H> {
    fn call<'a>(
        &'a self,
        input: Input,
        target: Target<'a, DatabaseOf<H>>,
    ) -> BoxFuture<'a, Result<Option<Reply>, Failure>> {
        Box::pin(async move {
            let access = match target {
                Target::Transaction(inbox) => Some(H::Access::of(inbox)),
                Target::Recording(effects) => H::Access::recording(effects),
            };
            let (arguments, access) = self.arguments(input).zip(access).ok_or_else(mismatch)?;
            H::call(arguments, access).await.into_reply()
        })
    }

    fn call_in_savepoint<'a>(
        &'a self,
        input: Input,
        savepoint: &'a mut sqlx::Transaction<'_, DatabaseOf<H>>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let arguments = self.arguments(input).ok_or_else(mismatch)?;
            H::call_in_savepoint(arguments, savepoint).await.ok_or_else(mismatch)?.into_result()
        })
    }

    fn needs(&self) -> &(dyn Any + Send + Sync) {
        &self.0
    }

    fn hook(&self) -> Option<Hook<DatabaseOf<H>>> {
        H::AROUND
    }

    fn check<'a>(
        &'a self,
        input: Input,
        effects: &'a mut EffectsOf<H>,
    ) -> BoxFuture<'a, Result<Option<bool>, Failure>> {
        Box::pin(async move {
            let (arguments, access) =
                self.arguments(input).zip(H::Access::recording(effects)).ok_or_else(mismatch)?;
            H::check(arguments, access).await.transpose()
        })
    }
}

/// The attribute rejects such a handler, so only a manual `impl Handler` gets here.
fn mismatch() -> Failure {
    Failure::new(FailureKind::Configuration, "`effect = lease(…)` needs `&mut Effects` and a single message")
}

/// Returns a handler's format, which covers the message key if the handler reads that.
fn format_of<H: Handler<Arguments: Arguments>>() -> Option<Format> {
    let versions = H::VERSIONS.into_iter().flat_map(|guard| [guard.version, guard.per]);
    let mut sources = versions.chain(H::EVENT_TIME).chain([H::KEY]);
    let reads_key = H::Arguments::NEEDS_MESSAGE_KEY || sources.any(|source| source.decodes_message_key());
    H::FORMAT.map(|format| format.with_message_key(reads_key))
}
