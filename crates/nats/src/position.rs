//! Compares the bookmark with the server, to decide where a durable consumer may start.

use handstamp_core::source::{Demand, SourceError};
use serde_json::{Map, Value, json};

use crate::api::{ApiError, ConsumerInfo, MessageResponse, StoredMessage, StreamInfo};
use crate::bookmark::{Bookmark, Scope, is_replaced};
use crate::connection::Connection;
use crate::consumer::ConsumerSpec;
use crate::filter::Filter;

/// What is known about a consumer's position while it opens.
pub(crate) struct Position<'a> {
    pub connection: &'a Connection,
    pub spec: &'a ConsumerSpec,
    pub stream: &'a StreamInfo,
    pub demand: &'a Demand,
    pub bookmark: Option<Bookmark>,
    /// The consumer's last settings, even if the bookmark is another's.
    pub own_scope: Option<&'a Scope>,
}

impl Position<'_> {
    /// Returns what the bookmark knows about a durable consumer with this name.
    fn remembered(&self) -> Option<&Scope> {
        self.stored_scope().filter(|scope| scope.durable == self.spec.name)
    }

    /// Returns where a new consumer starts, or `None` for the stream's first message.
    pub async fn first_sequence(&self) -> Result<Option<u64>, SourceError> {
        if self.demand.starts_at_latest {
            return Ok(Some(self.stream.state.last_seq + 1));
        }
        let filter = self.new_filter()?;
        let Some(bookmark) = self.log_bookmark() else { return Ok(None) };
        if self.is_restored(bookmark) {
            return Err(SourceError::Misconfigured(format!(
                "the stream was restored without its durable consumer, which had processed the messages up to sequence \
                 {} at {}; create it with the `opt_start_seq` of the first unprocessed message",
                bookmark.floor, bookmark.time
            )));
        }
        if bookmark.stream_created != self.stream.created {
            return Ok(None);
        }
        let next = self.next_sequence(bookmark).await?;
        if self.vouched(&filter).covers(&filter) {
            return Ok(Some(next));
        }
        let first = next.min(self.skipped_to() + 1);
        if self.may_lack_keys() && self.has_message(&filter, first, next).await? {
            return Err(self.refusal(&format!(
                "does not exist, and the stored position, sequence {next}, may be for other subjects; create it with \
                 the `opt_start_seq` of its first unprocessed message"
            )));
        }
        Ok((first > 1).then_some(first))
    }

    /// Refuses a recreated consumer that would skip messages, or repeat some whose keys the inbox may lack.
    pub async fn check(&self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        let Some(bookmark) = self.log_bookmark() else { return Ok(()) };
        if self.is_restored(bookmark) {
            return Ok(());
        }
        if !self.is_successor(consumer) {
            return self.check_revived(consumer, bookmark).await;
        }
        let filter = self.vouched(&Filter::of(consumer.config.filters()));
        let next = self.next_sequence(bookmark).await?;
        let safe_from = if self.may_lack_keys() { next } else { next.min(self.skipped_to() + 1) };
        let harm = if self.has_message(&filter, next, consumer.start()).await? {
            "skip unprocessed messages"
        } else if self.has_message(&filter, consumer.floor() + 1, safe_from).await? {
            "repeat messages whose keys the inbox may lack"
        } else {
            return Ok(());
        };
        Err(self.refusal(&format!(
            "would {harm}; recreate it with `deliver_policy: by_start_sequence` and `opt_start_seq: {next}`, or accept \
             its position with `handstamp progress drop`"
        )))
    }

    /// Refuses a replaced consumer that is behind its successor, which alone has set the retention cutoff since.
    async fn check_revived(&self, consumer: &ConsumerInfo, bookmark: &Bookmark) -> Result<(), SourceError> {
        if !(self.may_lack_keys() && is_replaced(self.demand, &self.spec.name)) {
            return Ok(());
        }
        let (filter, next) = (Filter::of(consumer.config.filters()), self.next_sequence(bookmark).await?);
        if self.has_message(&filter, consumer.floor() + 1, next).await? {
            return Err(self.refusal(
                "was replaced by another, and could repeat messages whose keys the inbox may lack; delete it, or \
                 accept its position with `handstamp progress drop`",
            ));
        }
        Ok(())
    }

    /// Returns the scope of the consumer's future bookmarks.
    pub fn scope(&self, consumer: &ConsumerInfo, config: Map<String, Value>) -> Scope {
        let last = self.stream.state.last_seq;
        let went_back = self.same_stream().is_some_and(|bookmark| consumer.floor() < bookmark.floor);
        let inherited = self.same_stream().and(self.stored_scope()).map_or(0, |scope| scope.reread_to);
        Scope {
            durable: self.spec.name.clone(),
            filter: Filter::of(consumer.config.filters()),
            config,
            skipped_to: if self.demand.starts_at_latest { consumer.start() - 1 } else { self.skipped_to() },
            reread_to: if went_back || self.is_successor(consumer) { last } else { inherited },
            deliveries: 0,
            delivered_to: 0,
        }
    }

    /// Returns the first sequence that no worker has received. The server moves a consumer past what the stream lacks.
    pub fn first_unread(&self, consumer: &ConsumerInfo) -> u64 {
        let deliveries = consumer.delivered.consumer_seq;
        let next =
            if deliveries == 0 { self.stream.state.first_seq } else { consumer.delivered.stream_seq + 1 };
        let Some(bookmark) = self.same_stream() else { return next };
        if self.is_successor(consumer) {
            return if deliveries == 0 { bookmark.floor + 1 } else { next };
        }
        self.remembered()
            .filter(|scope| scope.deliveries == deliveries)
            .map_or(next, |scope| scope.delivered_to + 1)
    }

    /// Returns whether the consumer has gained subjects whose earlier messages it has passed.
    pub fn is_widened(&self, consumer: &ConsumerInfo) -> bool {
        let filter = Filter::of(consumer.config.filters());
        consumer.floor() >= self.stream.state.first_seq.max(1)
            && self.remembered().is_some_and(|scope| !scope.filter.covers(&filter))
    }

    /// Returns the filter of a missing consumer.
    fn new_filter(&self) -> Result<Filter, SourceError> {
        let declared = Filter::of(&self.spec.subjects);
        match self.own_scope.or(self.stored_scope()).filter(|_| self.spec.subjects.is_empty()) {
            Some(scope) if scope.durable == self.spec.name => Ok(scope.filter.clone()),
            Some(scope) if !scope.filter.covers(&declared) => Err(self.refusal(&format!(
                "does not exist, and the handler last read only {:?}; create it, or name its subjects with \
                 `NatsStream::subject`",
                scope.filter.0
            ))),
            _ => Ok(declared),
        }
    }

    /// Returns the part of `filter` for which the bookmark vouches.
    fn vouched(&self, filter: &Filter) -> Filter {
        match self.stored_scope() {
            Some(scope) => scope.filter.intersection(filter),
            None if self.is_renamed() && !self.spec.subjects.is_empty() => Filter(Vec::new()),
            None => filter.clone(),
        }
    }

    fn stored_scope(&self) -> Option<&Scope> {
        self.bookmark.as_ref()?.scope.as_ref()
    }

    /// A work queue has deleted what was acknowledged, so it needs no position.
    fn log_bookmark(&self) -> Option<&Bookmark> {
        self.bookmark.as_ref().filter(|_| self.stream.config.retention != "workqueue")
    }

    fn same_stream(&self) -> Option<&Bookmark> {
        self.bookmark.as_ref().filter(|bookmark| bookmark.stream_created == self.stream.created)
    }

    fn skipped_to(&self) -> u64 {
        self.same_stream().and(self.stored_scope()).map_or(0, |scope| scope.skipped_to)
    }

    fn is_renamed(&self) -> bool {
        let unscoped = self.bookmark.as_ref().filter(|bookmark| bookmark.scope.is_none());
        let writer = unscoped.and_then(|bookmark| bookmark.group.as_ref()).or(self.demand.group.as_ref());
        self.remembered().is_none() && writer.is_some_and(|group| *group != self.spec.name)
    }

    /// Returns whether the consumer replaces the one that wrote the bookmark.
    fn is_successor(&self, consumer: &ConsumerInfo) -> bool {
        self.bookmark.as_ref().is_some_and(|bookmark| {
            let is_later = !bookmark.time.is_empty() && precedes(&bookmark.time, &consumer.created);
            is_later || (self.is_renamed() && consumer.delivered.consumer_seq == 0)
        })
    }

    /// A recreated stream has only messages that are later than the bookmark.
    fn is_restored(&self, bookmark: &Bookmark) -> bool {
        let state = &self.stream.state;
        bookmark.stream_created != self.stream.created
            && bookmark.floor > 0
            && state.messages > 0
            && precedes(&state.first_ts, &bookmark.time)
    }

    /// The worker refuses a `retention` below `max_age`, so only a stream without one outlasts its keys.
    fn may_lack_keys(&self) -> bool {
        self.demand.prunes && self.stream.config.max_age <= 0
    }

    /// Returns the first sequence for which the bookmark does not vouch.
    async fn next_sequence(&self, bookmark: &Bookmark) -> Result<u64, SourceError> {
        if bookmark.stream_created != self.stream.created {
            return Ok(1);
        }
        // A stream that was restored from an older backup gives processed sequences to new messages.
        let later =
            self.message(json!({ "start_time": bookmark.time, "next_by_subj": ">", "no_hdr": true })).await?;
        // A server that does not know `start_time` returns its first message.
        let later = later.filter(|message| !precedes(&message.time, &bookmark.time));
        Ok(later
            .map_or(u64::MAX, |message| message.seq)
            .min(bookmark.floor.min(self.stream.state.last_seq) + 1))
    }

    /// Returns whether the stream has a matching message in `from..to`.
    async fn has_message(&self, filter: &Filter, from: u64, to: u64) -> Result<bool, SourceError> {
        if from >= to {
            return Ok(false);
        }
        for pattern in &filter.0 {
            let first = self.message(json!({ "seq": from, "next_by_subj": pattern })).await?;
            if first.is_some_and(|message| message.seq < to) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn message(&self, request: Value) -> Result<Option<StoredMessage>, SourceError> {
        let operation = format!("STREAM.MSG.GET.{}", self.spec.stream);
        match self.connection.call::<MessageResponse>(&operation, Some(request)).await? {
            Ok(MessageResponse { message }) => Ok(Some(message)),
            Err(error) if error.err_code == ApiError::MESSAGE_NOT_FOUND => Ok(None),
            Err(error) => Err(error.classify()),
        }
    }

    fn refusal(&self, reason: &str) -> SourceError {
        SourceError::Misconfigured(format!("JetStream consumer `{}` {reason}", self.spec.name))
    }
}

/// Compares the server's UTC times, which sort as text without their `Z`.
fn precedes(time: &str, other: &str) -> bool {
    time.trim_end_matches('Z') < other.trim_end_matches('Z')
}
