use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::call::caught;
use super::cause::ParkCause;
use super::learned::HAD_RETENTION;
use super::{Batch, Task, Tenure, UnusableValue};
use crate::api::HandlerSpec;
use crate::api::handler::{OnCollision, OnLate, OnTombstone};
use crate::api::spec::Extracted;
use crate::failure::Reason;
use crate::retention::Window;
use crate::waiting::order_keys::OrderDigest;
use crate::waiting::{NO_UNIT, key_hash};
use handstamp_core::key::{Envelope, EventTime, FIRST_UUID_TIME, Key, Spelling, event_time, uuid_timestamp};
use handstamp_core::message::Message;
use handstamp_core::version::EntityVersion;
use handstamp_core::wrapper::sns_advice;
use handstamp_flow::{Fingerprint, HoldRule, Intent, Prospect};

/// A message's key and handler arguments, or the reason to skip or park it.
pub(super) struct DecodedMessage<'a> {
    pub(super) message: &'a Message,
    pub(super) intent: Intent,
    pub(super) key: Option<Key>,
    /// The key's stored encoding.
    pub(super) stored: Option<Vec<u8>>,
    /// Identifies the messages that this one blocks if it is parked.
    pub(super) order_key: Option<OrderDigest>,
    pub(super) hold: HoldRule,
    /// The dead letter that holds its key, if that is the same event.
    pub(super) resends: Option<i64>,
    /// The row of the final answer that it repeats.
    pub(super) answered_by: Option<i64>,
    /// Takes the place of `order_key` while it is stored, if it must keep its order among other keys.
    pub(super) unit_key: Option<OrderDigest>,
    /// Its tenant, or why that cannot be read.
    pub(super) tenant: Result<Option<Vec<u8>>, String>,
    /// The unit to store with it.
    pub(super) unit: i32,
    /// The message's hashes, if collision detection is enabled.
    pub(super) fingerprint: Option<Fingerprint>,
    /// The time of its event, if the handler checks for late events.
    pub(super) event_time: EventTime,
    /// The entity and version, if the handler uses `newer` or `sequence`.
    pub(super) version: Option<EntityVersion>,
    /// The extracted arguments. The handler call consumes them.
    pub(super) each: Option<Extracted>,
    /// The cause to record if the message is parked.
    pub(super) park_cause: Option<ParkCause>,
}

impl<'a> DecodedMessage<'a> {
    /// Reads everything that is needed before a transaction is opened.
    pub(super) fn of(spec: &HandlerSpec, message: &'a Message, batch: &Batch) -> Self {
        let decoded = Self::read(spec, message, batch);
        // Skipping a waiting message would close it unapplied.
        let is_held = batch.waiting().is_some_and(|waiting| waiting.tenure != Tenure::Unchecked);
        let (reason, error) = match decoded.intent {
            Intent::FilterOut if is_held => {
                (Reason::Filter, "the message does not match `when`; drop it, or fix the filter")
            }
            Intent::Skip if is_held => {
                (Reason::Tombstone, "the handler skips messages without a payload; drop it")
            }
            _ => return decoded,
        };
        decoded.given_up(ParkCause { reason, error: error.to_owned(), attempts: batch.attempt })
    }

    /// Reads a message as far as its claim needs, if it is one to apply and has a key. It extracts no arguments.
    pub(super) fn for_claim(spec: &HandlerSpec, message: &'a Message, batch: &Batch) -> Option<Self> {
        Some(Self::identify(spec, message, batch))
            .filter(|it| it.intent == Intent::Apply && it.stored.is_some())
    }

    fn read(spec: &HandlerSpec, message: &'a Message, batch: &Batch) -> Self {
        let keyed = Self::identify(spec, message, batch);
        let (Intent::Apply, Some(key)) = (keyed.intent, &keyed.key) else { return keyed };
        match keyed
            .tenant
            .as_ref()
            .map_err(String::clone)
            .and_then(|_| caught(|| (spec.extract)(message, key)))
        {
            Ok(each) => Self { each: Some(each), ..keyed },
            Err(error) => keyed.unreadable(batch, Reason::Decode, error),
        }
    }

    fn identify(spec: &HandlerSpec, message: &'a Message, batch: &Batch) -> Self {
        let nothing = Self {
            message,
            intent: Intent::Skip,
            key: None,
            stored: None,
            order_key: None,
            hold: HoldRule::Never,
            resends: None,
            answered_by: None,
            unit_key: None,
            tenant: spec.tenant(message, batch.has_only_jobs()).map_err(|error| format!("tenant = {error}")),
            unit: NO_UNIT,
            fingerprint: None,
            event_time: EventTime::Absent,
            version: None,
            each: None,
            park_cause: None,
        };
        match &batch.task {
            Task::ParkMalformed(error) => {
                return nothing.given_up(ParkCause {
                    reason: Reason::Decode,
                    error: error.clone(),
                    attempts: batch.attempt,
                });
            }
            Task::Store { is_readable: false, .. } => return Self { intent: Intent::Store, ..nothing },
            _ => {}
        }
        let is_tombstone = message.payload().is_none();
        match caught(|| spec.filter.matches(message)) {
            Ok(false) => return Self { intent: Intent::FilterOut, ..nothing },
            // Reading a key from a tombstone's payload would fail.
            Ok(true) if is_tombstone && (spec.needs_payload || spec.key.needs_payload()) => {
                return nothing.tombstone(spec, batch, "which this handler cannot take");
            }
            Ok(true) => {}
            Err(error) if is_tombstone => {
                return nothing.tombstone(
                    spec,
                    batch,
                    &format!("and `when` cannot tell whose it is ({error})"),
                );
            }
            Err(error) => return nothing.unreadable(batch, Reason::Filter, error),
        }
        // Read the version before the key: later events in a sequence wait for it even if this message is unusable.
        let (version, unversioned) = match spec.versions.map(|guard| caught(|| guard.read(message))) {
            None => (None, None),
            Some(Ok(version)) => (Some(version), None),
            Some(Err(error)) => (None, Some(error)),
        };
        let nothing = Self { version, ..nothing };
        let keyed = match read_key(spec, message) {
            Ok(key) => nothing.with_key(spec, key, batch),
            Err(error) => return nothing.unreadable(batch, Reason::Key, error),
        };
        if let Some(error) = unversioned {
            return keyed.unreadable(batch, Reason::Version, error);
        }
        if let Task::Park { reason, error, attempts } = &batch.task {
            return keyed.given_up(ParkCause { reason: *reason, error: error.clone(), attempts: *attempts });
        }
        Self { intent: if batch.only_stores(spec) { Intent::Store } else { Intent::Apply }, ..keyed }
    }

    fn with_key(self, spec: &HandlerSpec, key: Key, batch: &Batch) -> Self {
        if spec.options.upsert {
            return Self { key: Some(key), ..self };
        }
        let fingerprint = (spec.options.on_collision != OnCollision::Off).then(|| {
            let own = spec.fingerprint(self.message);
            if !batch.has_only_jobs() {
                return own;
            }
            // A later submission of the id is compared with this, by code that knows only the handler's `volatile`.
            let payload = Fingerprint { stable: own.declared, ..own };
            Envelope::of(self.message).map_or(payload, |envelope| envelope.seal(payload))
        });
        let fingerprint = fingerprint.map(|own| with_tenant(own, &self.tenant));
        let event_time = checked_time(spec, self.message, &key, batch);
        Self { stored: Some(key.stored()), key: Some(key), fingerprint, event_time, ..self }
    }

    /// Returns the earliest time that the event can have, if that is old enough for its key to have been pruned.
    ///
    /// Comparing with the retention cutoff costs a statement, so events younger than half the shortest window are
    /// exempt. This handler's own window is no guide: it may have been shorter, or be shorter in another process.
    pub(super) fn prunable_time(&self) -> Option<i64> {
        let (EventTime::At(time) | EventTime::Unreadable { earliest: time, .. }) = self.event_time else {
            return None;
        };
        let young = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.saturating_sub(Window::MIN / 2);
        (i128::from(time) < i128::try_from(young.as_millis()).unwrap_or(i128::MAX)).then_some(time)
    }

    pub(super) fn tenant_name(&self) -> Option<&[u8]> {
        self.tenant.as_ref().ok()?.as_deref()
    }

    /// Returns its fingerprint as if its event key had this spelling.
    pub(super) fn fingerprint_as(&self, spec: &HandlerSpec, spelling: Option<&Spelling>) -> Fingerprint {
        with_tenant(spec.fingerprint_as(self.message, spelling), &self.tenant)
    }

    pub(super) fn unusable(&self) -> Option<UnusableValue> {
        let EventTime::Unreadable { error, .. } = &self.event_time else { return None };
        let problem = format!("{error}; such events are parked once their key may have been pruned");
        Some(UnusableValue { option: "event_time", problem })
    }

    /// Parks a message that was read, but that the handler must not receive.
    pub(super) fn refuse(&mut self, park_cause: ParkCause) {
        (self.intent, self.each, self.park_cause) = (Intent::Park, None, Some(park_cause));
    }

    fn tombstone(self, spec: &HandlerSpec, batch: &Batch, obstacle: &str) -> Self {
        match spec.on_tombstone() {
            OnTombstone::Skip => self,
            OnTombstone::Park => {
                let error = format!(
                    "the message has no payload (a tombstone), {obstacle}; to apply deletes, take an `Option` and keep \
                     `key` and `when` off the payload, or to ignore them, set `on_tombstone = skip`"
                );
                self.unreadable(batch, Reason::Tombstone, error)
            }
        }
    }

    fn unreadable(self, batch: &Batch, reason: Reason, error: String) -> Self {
        let error = error + sns_advice(self.message);
        self.given_up(ParkCause { reason, error, attempts: batch.attempt })
    }

    fn given_up(self, park_cause: ParkCause) -> Self {
        Self { intent: Intent::Park, park_cause: Some(park_cause), ..self }
    }
}

/// Returns what can still become of a message that is parked for this reason.
pub(super) fn prospect(spec: &HandlerSpec, message: &Message, reason: Reason, has_retries: bool) -> Prospect {
    // A tombstone is parked without claiming its event key, which may be that of the event that it deletes.
    let may_apply = reason == Reason::Tombstone
        && matches!(spec.on_tombstone(), OnTombstone::Park)
        && read_key(spec, message).is_ok();
    reason.prospect(has_retries, may_apply)
}

fn read_key(spec: &HandlerSpec, message: &Message) -> Result<Key, String> {
    let key = caught(|| spec.key.read(message)).map_err(|error| error + &spec.key.advice(message))?;
    if spec.options.by_day {
        dated(&key, SystemTime::now())?;
    }
    Ok(key)
}

/// Reads the event's time if the handler checks for late events. A waiting row is exempt if it has passed that check, or an
/// operator has decided.
fn checked_time(spec: &HandlerSpec, message: &Message, key: &Key, batch: &Batch) -> EventTime {
    let prunes = spec.options.retention.is_some();
    if !(prunes || HAD_RETENTION.contains(spec.type_id))
        || spec.options.on_late == OnLate::Apply
        || batch.waiting().is_some_and(|waiting| !waiting.rows.iter().any(|row| row.may_be_late))
    {
        return EventTime::Absent;
    }
    let time = caught(|| Ok::<_, String>(event_time(spec.time_source(), &spec.key, key, message)))
        .unwrap_or_else(EventTime::unreadable);
    // Without `retention`, the handler cannot set the options that deal with an unusable time.
    if prunes || matches!(time, EventTime::At(_)) { time } else { EventTime::Absent }
}

/// Checks that a key is a version 7 UUID with a plausible time. Each distinct day needs a table, and a key far in the
/// future would outlive the retention window.
fn dated(key: &Key, now: SystemTime) -> Result<(), String> {
    let Some(time) = uuid_timestamp(key) else {
        return Err(format!(
            "event key {} is not a version 7 UUID, which `inbox = by_day` requires",
            key.readable()
        ));
    };
    let latest = now.duration_since(UNIX_EPOCH).unwrap_or_default() + Duration::from_hours(24);
    if time < FIRST_UUID_TIME {
        return Err(format!("event key {key} has a timestamp before 2020; check the producer's clock"));
    }
    if i128::from(time) > i128::try_from(latest.as_millis()).unwrap_or(i128::MAX) {
        return Err(format!(
            "event key {key} has a timestamp more than a day from now; check the clocks of the producer and this worker"
        ));
    }
    Ok(())
}

/// Adds a message's tenant to its fingerprint, if it has a readable one.
pub(super) fn with_tenant<E>(own: Fingerprint, tenant: &Result<Option<Vec<u8>>, E>) -> Fingerprint {
    if let Ok(Some(tenant)) = tenant { own.of_tenant(key_hash(tenant)) } else { own }
}
