//! Splits a handler into its constants and its code. Only this file is compiled once per handler.

use std::any::{Any, TypeId};

use futures_util::future::BoxFuture;

use super::effects::EffectsStore;
use super::follow_up::FailureHandler;
use super::handler::{Handler, Options, Outcome};
use super::request::{self, Reply};
use super::{Access, Hook, Inbox, Store};
use crate::failure::{Failure, FailureKind};
use handstamp_core::error::BoxError;
use handstamp_core::filter::Filter;
use handstamp_core::format::Format;
use handstamp_core::key::{Key, KeySource, fingerprint_without};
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
    pub format: Option<Format>,
    pub(crate) type_id: TypeId,
    pub filter: Filter,
    pub event_time: Option<KeySource>,
    pub versions: Option<VersionGuard>,
    /// The options as declared. `Consumer::options` returns the effective ones.
    pub options: Options,
    pub on_dead: Option<FailureHandler>,
    pub(crate) span: Span,
    pub(crate) needs_payload: bool,
    pub(crate) wants_tombstones: bool,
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
    pub(crate) fn fingerprint(&self, message: &Message) -> Fingerprint {
        let payload = fingerprint_without(self.options.volatile, &self.key, message);
        if self.options.is_request { request::fingerprint(payload, message) } else { payload }
    }

    pub(crate) fn of<H: Handler<Arguments: Arguments>>() -> Self {
        Self {
            consumer: H::CONSUMER,
            path: H::path(),
            key: H::KEY,
            format: format_of::<H>(),
            type_id: TypeId::of::<H>(),
            filter: H::FILTER,
            event_time: H::EVENT_TIME,
            versions: H::VERSIONS,
            options: H::OPTIONS,
            on_dead: H::ON_DEAD,
            span: H::Arguments::SPAN,
            needs_payload: H::Arguments::NEEDS_PAYLOAD,
            wants_tombstones: H::Arguments::WANTS_TOMBSTONES,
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
