//! Keeps a second record type from a handler that cannot tell it from the first.
//!
//! An Avro record's name and a Protobuf message's index are not among its fields, so a refund decodes as a deposit. An
//! index is only a position in one version of a file, so a registry's name for it takes precedence.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::cause::ParkCause;
use super::read::DecodedMessage;
use super::{Batch, format};
use crate::api::{HandlerSpec, Store};
use crate::consumers::record_types;
use crate::failure::{Failure, Reason};
use crate::transaction::Connections;
use handstamp_core::format::RecordType;
use handstamp_core::message::Message;
use handstamp_flow::Intent;

#[derive(Default)]
pub(super) struct RecordTypes(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    /// Each topic's stored type, which never changes.
    stored: HashMap<String, String>,
    /// The records of unions whose names the handler reads.
    told_apart: HashSet<String>,
}

impl RecordTypes {
    /// Parks the messages whose type is not the first that the consumer took from their topic.
    pub(super) async fn check<DB: Store>(
        &self,
        spec: &HandlerSpec,
        connections: &Connections<DB>,
        batch: &Batch,
        members: &mut [DecodedMessage<'_>],
    ) -> Result<(), Failure> {
        for decoded in members.iter_mut().filter(|decoded| decoded.intent == Intent::Apply) {
            let message = decoded.message;
            let Some(RecordType { name, aliases, is_one_of_several }) =
                message.unchecked_record_type(spec.reads_protobuf)
            else {
                continue;
            };
            let topic = message.position().map_or("", |position| &position.topic);
            let is_known = self.cache().stored.get(topic) == Some(&name);
            if !is_known && is_one_of_several && self.tells_apart(spec, batch, message, &name) {
                continue;
            }
            let mut first = self.first(spec, connections, topic, Some(&name)).await?;
            // The JSON of a union's record has its name, and so may its key.
            let has_aliases = !spec.reads_protobuf && !is_one_of_several;
            if let Some(stored) = &first
                && if has_aliases {
                    self.is_first(spec, connections, (topic, stored), &name, &aliases).await?
                } else {
                    *stored == name
                }
            {
                first = None;
            }
            let mut error = first.map(|first| other_type(spec.reads_protobuf, &name, &first));
            if spec.reads_protobuf
                && let Some(name) = format::protobuf_name(message).await?
            {
                // Only a message with the first index may set the name, because earlier workers stored only the index.
                let proposed = error.is_none().then_some(&*name);
                if let Some(first) =
                    self.first(spec, connections, &format!("{topic} by name"), proposed).await?
                {
                    error = (first != name).then(|| other_message(&name, &first));
                }
            }
            if let Some(error) = error {
                decoded.refuse(ParkCause { reason: Reason::Decode, error, attempts: batch.attempt });
            }
        }
        Ok(())
    }

    /// Returns whether a record is a topic's first type under an earlier or later name.
    ///
    /// The database keeps each alias's successor, because producers of several versions run concurrently. An alias has
    /// only one, so that two types cannot merge through it.
    async fn is_first<DB: Store>(
        &self,
        spec: &HandlerSpec,
        connections: &Connections<DB>,
        (topic, first): (&str, &str),
        name: &str,
        aliases: &[String],
    ) -> Result<bool, Failure> {
        let after = |name: &str| format!("{topic} after {name}");
        let (mut last, mut seen) = (first.to_owned(), HashSet::new());
        while last != name && !self.cache().stored.contains_key(&after(name)) && seen.insert(last.clone()) {
            let proposed = aliases.contains(&last).then_some(name);
            last = self.first(spec, connections, &after(&last), proposed).await?.unwrap_or(last);
        }
        if last != name && self.first(spec, connections, &after(name), None).await?.is_none() {
            return Ok(false);
        }
        for alias in aliases {
            self.first(spec, connections, &after(alias), Some(name)).await?;
        }
        Ok(true)
    }

    /// Returns the type that is stored for a topic, after storing `proposed` if there is none.
    async fn first<DB: Store>(
        &self,
        spec: &HandlerSpec,
        connections: &Connections<DB>,
        topic: &str,
        proposed: Option<&str>,
    ) -> Result<Option<String>, Failure> {
        if let Some(stored) = self.cache().stored.get(topic) {
            return Ok(Some(stored.clone()));
        }
        let stored = record_types::settle(connections, spec.consumer, topic, proposed).await?;
        self.cache().stored.extend(stored.clone().map(|stored| (topic.to_owned(), stored)));
        Ok(stored)
    }

    /// Returns whether the handler's filter or arguments need the `$type` that a record of a union has.
    fn tells_apart(&self, spec: &HandlerSpec, batch: &Batch, message: &Message, name: &str) -> bool {
        if self.cache().told_apart.contains(name) {
            return true;
        }
        let unnamed = message.without_record_name();
        let is_needed =
            unnamed.is_some_and(|unnamed| DecodedMessage::of(spec, &unnamed, batch).intent != Intent::Apply);
        self.cache().told_apart.extend(is_needed.then(|| name.to_owned()));
        is_needed
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn other_type(is_protobuf: bool, found: &str, first: &str) -> String {
    if is_protobuf {
        format!(
            "the Protobuf payload has message index {found}, but this handler first took {first}, and inserting a message in \
             the `.proto` file moves the later ones; name each index that it takes, as in `format = protobuf(index = {first}, index = {found})`, and use `when` to skip other types"
        )
    } else {
        let alias = if first.contains('.') { first.to_owned() } else { format!(".{first}") };
        format!(
            "the Avro record is `{found}`, but this handler first took `{first}`; set `format = avro(tagged)`, and select \
             the types that it takes. If it is the same type, select both, as in \
             `when = json(\"/$type\") == \"{first}\" || json(\"/$type\") == \"{found}\"`, or let its producer add \
             `{alias}` to its `aliases`, and replay this once such a record has applied. Otherwise select only the first"
        )
    }
}

fn other_message(found: &str, first: &str) -> String {
    format!(
        "the Protobuf message is `{found}`, but this handler first took `{first}`; use `when` to skip other types, or name \
         each index that it takes, as in `format = protobuf(index = [0])`"
    )
}
