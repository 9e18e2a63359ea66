//! Chooses among a topic's records.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::sync::Arc;

use crate::error::CliError;
use handstamp_core::key::{Comparison, KeySource, fingerprint};
use handstamp_core::message::Message;
use handstamp_core::partition::TrackedPartition;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::retention::reapply::{Rivals, SelectedRecord};
use handstamp_kafka::{Records, TopicLog};

pub(super) struct RecordSelection<'a> {
    pub(super) source: KeySource,
    pub(super) log: &'a TopicLog,
    /// In Unix milliseconds.
    pub(super) times: Range<i64>,
    pub(super) message_key: Option<String>,
    /// The stored event keys. Empty matches any.
    pub(super) named: &'a BTreeMap<Vec<u8>, String>,
}

impl RecordSelection<'_> {
    /// Returns the selected records, with `None` for each whose event key cannot be read.
    pub(super) fn of(
        &self,
        records: Records,
    ) -> impl Iterator<Item = Result<Option<SelectedRecord>, CliError>> {
        let is_named =
            |record: &SelectedRecord| self.named.is_empty() || self.named.contains_key(&record.key);
        records.filter_map(move |message| match message {
            Ok(message) if self.matches(&message) => {
                Some(self.read(message)).filter(|record| record.as_ref().is_none_or(is_named)).map(Ok)
            }
            Ok(_) => None,
            Err(error) => Some(Err(CliError::failed(format!("{error}; repeating the command is safe")))),
        })
    }

    /// Returns the event keys whose selected records differ.
    pub(super) fn rivals(&self, records: Records) -> Result<HashMap<Vec<u8>, Rivals>, CliError> {
        let (mut seen, mut rivals) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
        for record in self.of(records) {
            let Some(SelectedRecord { key, fingerprint, message, .. }) = record? else { continue };
            let (payload, contents) =
                (fingerprint.map(|fingerprint| fingerprint.canonical), contents(&message));
            let variants = seen.entry(key.clone()).or_default();
            if variants.contains(&(payload, contents)) {
                continue;
            }
            if variants.iter().any(|(other, _)| payload.is_none() || other.is_none() || *other == payload) {
                rivals.insert(key, Rivals::Indistinguishable);
            } else if !variants.is_empty() {
                rivals.entry(key).or_insert(Rivals::OtherPayload);
            }
            variants.push((payload, contents));
        }
        Ok(rivals)
    }

    fn matches(&self, message: &Message) -> bool {
        let is_key = |text: &String| {
            message.key().is_some_and(|key| {
                key == text.as_bytes() || key_names::named_by(text).as_deref() == Some(key)
            })
        };
        self.times.contains(&message.timestamp().unwrap_or(0)) && self.message_key.as_ref().is_none_or(is_key)
    }

    fn read(&self, message: Message) -> Option<SelectedRecord> {
        let (key, position) = (self.source.read(&message).ok()?.stored(), message.position()?.clone());
        // A handler hashes a payload with a schema id after it has decoded it.
        let has_schema = message.payload().is_some_and(|payload| payload.starts_with(&[0]));
        Some(SelectedRecord {
            partition: TrackedPartition {
                topic: position.topic,
                partition: position.partition,
                cluster: Arc::from(self.log.cluster.as_str()),
                topic_id: self.log.id,
                incarnation: 1,
            },
            offset: position.offset,
            key,
            fingerprint: (!has_schema).then(|| fingerprint(Comparison::of(&self.source), &message)),
            rivals: Rivals::None,
            message,
        })
    }
}

/// Hashes what a filter can read. Each resend has a trace of its own.
fn contents(message: &Message) -> u64 {
    let (mut hasher, headers) = (DefaultHasher::new(), message.headers());
    (message.key(), message.payload()).hash(&mut hasher);
    for header in headers.iter().filter(|(name, _)| !matches!(*name, b"traceparent" | b"tracestate")) {
        header.hash(&mut hasher);
    }
    hasher.finish()
}
