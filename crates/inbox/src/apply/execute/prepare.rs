//! Decodes a batch, and configures its state machine from the handler's options.

use std::collections::HashMap;
use std::pin::pin;

use super::rerun::Precautions;
use super::savepoint::Savepoints;
use super::{Executor, spellings};
use crate::api::handler::{OnCollision, OnLate};
use crate::api::{HandlerSpec, Store};
use crate::apply::call::Cancel;
use crate::apply::context::{BatchContext, CallPhase};
use crate::apply::instance::HandlerInstance;
use crate::apply::learned::CHANGES_ROLE;
use crate::apply::read::{self, DecodedMessage};
use crate::apply::sharing::BatchMonitor;
use crate::apply::units::BatchUnits;
use crate::apply::{Batch, BatchDone, BatchFailure, Origin, Times, holding};
use crate::db::executable;
use crate::transaction::Connections;
use crate::waiting::order_keys::OrderDigest;
use handstamp_core::key::{EventTime, Key};
use handstamp_core::message::{Message, Span};
use handstamp_flow::{BatchEntry, OnFailure, Prospect, TransactionMachine, Version};

pub(super) async fn execute_once<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    messages: &[&Message],
    batch: &Batch,
    cancel: Cancel<'_>,
    phase: &mut CallPhase<DB>,
    Precautions { is_unobserved, clears_statements }: Precautions,
) -> Result<Option<BatchDone>, BatchFailure> {
    let HandlerInstance { spec, key_definition, .. } = handler;
    let by_day = spec.options.by_day;
    let start = spec.versions.and_then(|guard| guard.versions.start());
    let expects_new = handler.forecast().expects_new(messages.len());
    let context = BatchContext {
        connections,
        consumer: spec.consumer,
        key_definition,
        by_day,
        expects_new,
        retries: spec.options.failures.retry_schedule(),
        only_stores: batch.only_stores(spec),
        has_spellings: spec.key.has_cloudevents() && !batch.only_stores(spec),
        stored_block: spec.options.workers.is_none(),
        start,
        batch,
        // After an external call, its lease holds the units.
        units: if matches!(phase, CallPhase::Made(_)) {
            BatchUnits::default()
        } else {
            BatchUnits::of(spec, batch, messages)
        },
    };
    let mut members: Vec<_> =
        messages.iter().map(|message| DecodedMessage::of(&handler.spec, message, batch)).collect();
    for (row, decoded) in batch.waiting().into_iter().flat_map(|waiting| &waiting.rows).zip(&mut members) {
        row.original.iter().for_each(|original| original.check(decoded));
    }
    if spec.format.is_some() || spec.reads_protobuf {
        let checked = Box::pin(handler.record_types.check(spec, connections, batch, &mut members));
        checked.await.map_err(BatchFailure::elsewhere)?;
    }
    if context.has_spellings {
        spellings::unify(spec, &mut members);
    }
    holding::assign_keys(handler, &mut members, &batch.origin);
    if by_day {
        let stored = members.iter().filter_map(|decoded| decoded.stored.as_deref());
        let missing = handler.days.missing(stored);
        handler.days.make(connections, spec.consumer, missing).await.map_err(BatchFailure::elsewhere)?;
    }
    if members.iter().any(awaits_deploy) {
        // The first call reads the whole executable, which must not happen while a transaction holds locks.
        Box::pin(executable::current()).await;
    }
    let machine = machine(spec, &context, &members);
    let mut never = pin!(std::future::pending());
    let (cancel, abandoned): (Cancel<'_>, Option<Cancel<'_>>) =
        if spec.options.is_request { (never.as_mut(), Some(cancel)) } else { (cancel, None) };
    let executor = Executor {
        context: &context,
        handler,
        members,
        cancel,
        abandoned,
        phase,
        failure: None,
        at: 0,
        in_handler: false,
        parked: Vec::new(),
        has_failed_to_claim: false,
        crowded: None,
        ages: Vec::new(),
        times: Times::default(),
        reply: None,
        footprint: None,
        clears_statements,
        savepoints: Savepoints::of(handler, messages.len()),
        restores_role: CHANGES_ROLE.contains(spec.type_id),
        monitor: BatchMonitor::new(batch, messages.len(), handler, is_unobserved),
    };
    executor.run_machine(machine).await
}

fn awaits_deploy(decoded: &DecodedMessage<'_>) -> bool {
    decoded.park_cause.as_ref().is_some_and(|cause| cause.reason.prospect(false, true) == Prospect::Deploy)
}

fn machine<DB: Store>(
    spec: &HandlerSpec,
    context: &BatchContext<'_, DB>,
    members: &[DecodedMessage<'_>],
) -> TransactionMachine {
    let batch = context.batch;
    let entries = entries(spec, context, members);
    let machine = match spec.span {
        Span::Many => TransactionMachine::together(entries),
        Span::One | Span::Any => TransactionMachine::new(entries),
    };
    let prospect = |decoded: &DecodedMessage<'_>| {
        decoded.park_cause.as_ref().map_or(Prospect::Replay, |cause| {
            read::prospect(spec, decoded.message, cause.reason, context.retries.is_some())
        })
    };
    let machine = machine.holding(members.iter().map(|decoded| (decoded.hold, prospect(decoded))).collect());
    let machine = if spec.records { machine.recorded() } else { machine };
    let machine = if context.only_stores { machine.without_claims() } else { machine };
    let machine = match spec.options.on_collision {
        OnCollision::Park | OnCollision::Off => machine,
        OnCollision::Skip => machine.skipping_collisions(),
    };
    let machine = match spec.options.on_late {
        // A dead letter may have become late only while it waited.
        OnLate::Skip if batch.letter().is_none() => {
            let undated = (0..)
                .zip(members)
                .filter(|(_, decoded)| matches!(decoded.event_time, EventTime::Unreadable { .. }));
            machine.skipping_expired().with_undated(undated.map(|(index, _)| index).collect())
        }
        OnLate::Park | OnLate::Apply | OnLate::Skip => machine,
    };
    let machine = match spec.options.failures.on_failure {
        OnFailure::Park if batch.letter().is_none() => machine,
        _ if batch.letter().is_none() => machine.without_parking().parking_resends(),
        _ => machine.without_parking(),
    };
    let machine = match spec.versions {
        Some(guard) => machine.versioned(guard.versions),
        None => machine,
    };
    // A worker later replays the early messages that it parks. A caller of `apply` must resubmit them instead.
    let direct = matches!(batch.origin, Origin::Direct);
    if direct { machine.returning_early() } else { machine }
}

fn entries<DB: Store>(
    spec: &HandlerSpec,
    context: &BatchContext<'_, DB>,
    members: &[DecodedMessage<'_>],
) -> Vec<BatchEntry> {
    let mut first: HashMap<&Key, usize> = HashMap::with_capacity(members.len());
    let mut orders: HashMap<&OrderDigest, usize> = HashMap::new();
    let mut entities: HashMap<&[u8], usize> = HashMap::new();
    let entries = members.iter().enumerate().map(|(index, decoded)| BatchEntry {
        intent: decoded.intent,
        place: context.place(decoded.message),
        key: decoded
            .key
            .as_ref()
            .filter(|_| !spec.options.upsert)
            .map(|key| *first.entry(key).or_insert(index)),
        order: decoded.order_key.as_ref().map(|order_key| *orders.entry(order_key).or_insert(index)),
        fingerprint: decoded.fingerprint,
        version: decoded.version.as_ref().zip(spec.versions).map(|(version, guard)| Version {
            entity: *entities.entry(version.id()).or_insert(index),
            written: guard.written(version),
        }),
    });
    entries.collect()
}
