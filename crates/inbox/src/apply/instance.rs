//! A handler's state in one process.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use super::ingest::IngestGate;
use super::leased::{CallGroups, CallSupervisor, Renewals};
use super::record_types::RecordTypes;
use super::sharing::COUNT_INTERVAL;
use super::{PredecessorClaim, RateGate};
use crate::api::handler::{BULK, Options};
use crate::api::spec::Invoke;
use crate::api::{HandlerSpec, Store};
use crate::keys::layout::BY_DAY;
use crate::retention::days::KnownDays;
use crate::transaction::footprint::FootprintRecorder;
use handstamp_core::format::Format;
use handstamp_core::key::KeySource;
use handstamp_core::message::Span;
use handstamp_flow::DuplicateForecast;

/// A handler, and what its earlier batches have learned.
pub(super) struct HandlerInstance<DB: Store> {
    pub(super) spec: HandlerSpec,
    pub(super) code: Box<dyn Invoke<DB>>,
    /// Includes the inbox layout. Claims fail if it differs from the registered one.
    pub(super) key_definition: String,
    /// A cache of the daily tables known to exist, for `inbox = by_day`.
    pub(super) days: KnownDays,
    pub(super) record_types: RecordTypes,
    forecast: Mutex<DuplicateForecast>,
    /// The topics that are known to have several partitions.
    pub(super) scattered: RwLock<Vec<Box<str>>>,
    pub(super) ingest: Arc<IngestGate>,
    pub(super) renewals: Arc<Renewals>,
    pub(super) call_groups: CallGroups<DB>,
    pub(super) supervisor: OnceLock<Arc<dyn CallSupervisor>>,
    pub(super) rate_gate: Option<RateGate>,
    pub(super) predecessor: OnceLock<Arc<PredecessorClaim>>,
    /// How many batched calls were checked for transaction-scoped state. `None` if the handler may leave such state.
    pub(super) checked_calls: Option<AtomicU32>,
    /// How many messages were batched since a count found no subtransactions.
    pub(super) uncounted: AtomicUsize,
    /// Whether a batch has ended with a savepoint that a call left defined.
    pub(super) leaves_savepoints: AtomicBool,
    /// Collects what the handler writes, for `testing::torture`.
    pub(super) footprint: FootprintRecorder,
}

/// Returns a handler's registered key definition, which includes its inbox layout.
pub fn key_definition(key: &KeySource, format: Option<Format>, options: &Options) -> String {
    format!("{}{}", key.definition(format), if options.by_day { BY_DAY } else { "" })
}

impl<DB: Store> HandlerInstance<DB> {
    /// Returns the effective options for this handler and database.
    pub(super) fn options(&self) -> Options {
        let spec = &self.spec;
        let options = Options { order: spec.options.order.with_writers(DB::WRITERS), ..spec.options };
        match options.lease {
            // Each external call is a batch of its own, which may share its transactions with others.
            Some(_) if options.workers.is_none() => options.batch(1),
            None if spec.is_unbatched() => options.batch(1),
            None if spec.span == Span::Many || spec.records => options.or_batch(BULK),
            _ => options,
        }
    }

    /// Returns whether the commit of one message may claim the next. Other handlers batch, or need a statement or a request
    /// before a claim.
    pub(super) fn chains(&self) -> bool {
        let options = self.options();
        let is_plain = !options.by_day && self.spec.format.is_none() && options.lease.is_none();
        DB::WRITERS > 1 && is_plain && options.batch_size() == 1
    }

    pub(super) fn new(spec: HandlerSpec, code: Box<dyn Invoke<DB>>) -> Self {
        Self {
            key_definition: key_definition(&spec.key, spec.format, &spec.options),
            days: KnownDays::default(),
            record_types: RecordTypes::default(),
            forecast: Mutex::default(),
            scattered: RwLock::default(),
            ingest: Arc::new(IngestGate::new()),
            renewals: Arc::default(),
            call_groups: CallGroups::new(&spec.options),
            supervisor: OnceLock::new(),
            rate_gate: spec.options.rate_limit.map(RateGate::new),
            predecessor: OnceLock::new(),
            footprint: FootprintRecorder::default(),
            checked_calls: (spec.span != Span::Many).then(AtomicU32::default),
            leaves_savepoints: AtomicBool::new(false),
            uncounted: AtomicUsize::new(COUNT_INTERVAL),
            spec,
            code,
        }
    }

    pub(super) fn set_options(&mut self, options: Options) {
        (self.spec.options, self.rate_gate) = (options, options.rate_limit.map(RateGate::new));
    }

    /// Returns the gate that the current task's calls must pass.
    pub(super) fn enforced_gate(&self) -> Option<&RateGate> {
        self.rate_gate.as_ref().filter(|_| RateGate::is_enforced())
    }

    /// Returns the claim that precedes each call, during a switch.
    pub(super) fn open_predecessor(&self) -> Option<&PredecessorClaim> {
        self.predecessor.get().map(Arc::as_ref).filter(|claim| claim.is_active())
    }

    pub(super) fn is_scattered(&self, topic: &str) -> bool {
        self.scattered.read().unwrap_or_else(PoisonError::into_inner).iter().any(|known| **known == *topic)
    }

    pub(super) fn forecast(&self) -> MutexGuard<'_, DuplicateForecast> {
        self.forecast.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
