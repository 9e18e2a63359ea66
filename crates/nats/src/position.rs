//! Compares the bookmarks with the server, to decide where a durable consumer may start.
//!
//! The bookmarks say what is processed, whichever durable consumer delivers it. One that is behind them repeats nothing,
//! because the worker skips each processed message, and a new one that is ahead is refused.

use std::ops::Range;
use std::ptr;

use handstamp_core::source::{Demand, SourceError};
use serde_json::{Map, Value, json};

use crate::api::{ApiError, ConsumerInfo, MessageResponse, StoredMessage, StreamInfo};
use crate::bookmark::{Bookmark, Scope, Span, was_read};
use crate::catch_up::CatchUp;
use crate::connection::Connection;
use crate::consumer::ConsumerSpec;
use crate::filter::Filter;

/// What is known about a consumer's position while it opens.
pub(crate) struct Position<'a> {
    pub connection: &'a Connection,
    pub spec: &'a ConsumerSpec,
    pub stream: &'a StreamInfo,
    pub demand: &'a Demand,
    /// The bookmarks of all durable consumers, latest first.
    pub bookmarks: &'a [Bookmark],
    /// The latest of them for the consumer's subjects.
    pub bookmark: Option<&'a Bookmark>,
    /// The consumer's last settings, even if the bookmark is another's.
    pub own_scope: Option<&'a Scope>,
    /// The last sequence that `start_at = latest` skipped, from [`Self::load`].
    pub skipped_to: u64,
}

impl Position<'_> {
    /// Finds `skipped_to`. A restored stream gives the skipped sequences to new messages too.
    pub async fn load(mut self) -> Result<Self, SourceError> {
        if let Some((bookmark, scope)) =
            self.same_stream().zip(self.stored_scope()).filter(|(_, scope)| scope.skipped_to > 0)
        {
            self.skipped_to = self.surviving_floor(scope.skipped_to, &bookmark.time).await?;
        }
        Ok(self)
    }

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
            return Err(self.other_stream("does not exist", bookmark));
        }
        if !self.is_current(bookmark) {
            return Ok(None);
        }
        let (spans, mut first) = (self.processed(self.bookmarks, &filter).await?, u64::MAX);
        let mut is_in_doubt = false;
        for pattern in filter.patterns() {
            let next = self.next_sequence(&spans, &pattern);
            first = first.min(next);
            let is_new = !spans.iter().any(|span| span.filter.covers(&pattern));
            is_in_doubt |= is_new && self.has_message(&pattern, next, self.first_read()).await?;
        }
        if is_in_doubt {
            return Err(self.refusal(&format!(
                "does not exist, and nothing shows whether the messages of its new subjects before sequence {known} were \
                 processed; create it with `deliver_policy: by_start_sequence` and `opt_start_seq: {first}` to apply \
                 them, or with {known} to skip them",
                known = self.first_read()
            )));
        }
        Ok((first > 1).then_some(first))
    }

    /// Returns what the consumer must pass without applying it. Refuses one that starts after unprocessed messages.
    pub async fn check(&self, consumer: &ConsumerInfo) -> Result<CatchUp, SourceError> {
        let filter = Filter::of(consumer.config.filters());
        let own = self.own_index(consumer);
        // Since its own bookmark, only an operator's reset can have moved it back, and that overrules earlier ones.
        let later = &self.bookmarks[..own.unwrap_or(self.bookmarks.len())];
        let mut spans = self.processed(later, &filter).await?;
        if own.is_none() {
            self.check_start(consumer, &spans).await?;
            self.check_moved(consumer, &filter).await?;
            self.check_assumed(consumer, &spans, &filter).await?;
            spans.push(Span { filter, after: 0, floor: self.skipped_to, time: String::new() });
        }
        Ok(CatchUp::new(spans, consumer))
    }

    /// Refuses an unused consumer that passes over messages of another stream, unless its creator chose the sequence.
    async fn check_moved(&self, consumer: &ConsumerInfo, filter: &Filter) -> Result<(), SourceError> {
        let is_unchosen = consumer.delivered.consumer_seq == 0 && !consumer.config.starts_at_sequence();
        if let Some(bookmark) =
            self.log_bookmark().filter(|bookmark| is_unchosen && self.is_restored(bookmark))
            && self.has_message(filter, 1, consumer.start()).await?
        {
            return Err(self.other_stream("would skip messages", bookmark));
        }
        Ok(())
    }

    /// Refuses a new consumer that is behind a bookmark without subjects, which cannot say what to skip.
    async fn check_assumed(
        &self,
        consumer: &ConsumerInfo,
        spans: &[Span],
        filter: &Filter,
    ) -> Result<(), SourceError> {
        let (first, next) = (consumer.floor() + 1, self.next_sequence(spans, filter));
        if self.stored_scope().is_none() && self.has_message(filter, first, next).await? {
            return Err(self.refusal(&format!(
                "would repeat messages whose keys the inbox may lack; recreate it with `deliver_policy: \
                 by_start_sequence` and `opt_start_seq: {next}`, or accept its position with `handstamp progress drop`"
            )));
        }
        Ok(())
    }

    /// Returns whether the consumer has gone back behind its own bookmark.
    pub fn is_rewound(&self, consumer: &ConsumerInfo) -> bool {
        self.own_index(consumer).is_some_and(|own| consumer.floor() < self.bookmarks[own].floor)
    }

    /// Returns the sequence to which the consumer must go back, because it has acknowledged messages after its bookmark and
    /// no worker accounts for them. The database may have lost their effects.
    pub async fn rewind_to(&self, consumer: &ConsumerInfo) -> Result<Option<u64>, SourceError> {
        let may_be_read = !self.demand.rereads && consumer.num_waiting + consumer.num_ack_pending > 0;
        let Some(own) = self.own_index(consumer).filter(|_| !may_be_read && self.log_bookmark().is_some())
        else {
            return Ok(None);
        };
        let (first, ConsumerInfo { delivered, ack_floor, .. }) =
            (self.bookmarks[own].floor.min(consumer.floor()) + 1, consumer);
        let has_gaps = delivered.consumer_seq > ack_floor.consumer_seq + consumer.num_ack_pending;
        let last = if has_gaps { delivered.stream_seq } else { consumer.floor() };
        let is_ahead = self.has_message(&Filter::of(consumer.config.filters()), first, last + 1).await?;
        if is_ahead && self.demand.rereads && !self.demand.went_back && consumer.has_reader() {
            return Err(SourceError::Occupied(self.spec.name.clone()));
        }
        Ok(is_ahead.then_some(first))
    }

    async fn check_start(&self, consumer: &ConsumerInfo, spans: &[Span]) -> Result<(), SourceError> {
        // Whatever another service has acknowledged never reached this inbox.
        let passed = if was_read(self.demand, &self.spec.name) { 0 } else { consumer.floor() };
        let (start, mut first) = (consumer.start().max(passed + 1), None);
        for pattern in spans.iter().flat_map(|span| span.filter.patterns()) {
            let next = self.next_sequence(spans, &pattern);
            if first.is_none_or(|first| next < first) && self.has_message(&pattern, next, start).await? {
                first = Some(next);
            }
        }
        first.map_or(Ok(()), |first| {
            Err(self.refusal(&format!(
                "would skip unprocessed messages; recreate it with `deliver_policy: by_start_sequence` and \
                 `opt_start_seq: {first}`"
            )))
        })
    }

    /// Returns the scope of the consumer's future bookmarks.
    pub fn scope(&self, consumer: &ConsumerInfo, config: Map<String, Value>) -> Scope {
        let (last, filter) = (self.stream.state.last_seq, Filter::of(consumer.config.filters()));
        let is_successor = self.bookmark.is_some() && self.own_index(consumer).is_none();
        let went_back = self.same_stream().is_some_and(|bookmark| consumer.floor() < bookmark.floor);
        let inherited = self.same_stream().and(self.stored_scope()).map_or(0, |scope| scope.reread_to);
        let narrower = self.narrower(consumer, &filter);
        let (mut dropped, mut is_known) = (Vec::new(), self.own_index(consumer).is_some());
        for bookmark in self.bookmarks.iter().filter(|bookmark| self.is_current(bookmark)) {
            let Some(scope) = &bookmark.scope else { continue };
            is_known |= scope.filter.covers(&filter);
            if scope.durable == self.spec.name {
                dropped.extend(
                    bookmark.spans(&scope.filter).into_iter().filter(|span| !filter.covers(&span.filter)),
                );
                // Its own spans leave these out once the filter is wide again.
                let is_needed = |span: &&Span| !narrower.is_empty() && filter.covers(&span.filter);
                dropped.extend(scope.dropped.iter().filter(is_needed).cloned());
            }
        }
        // A former service may have acknowledged anything that the consumer has delivered.
        let taken_over_at = if is_known { 0 } else { consumer.floor().max(consumer.delivered.stream_seq) };
        Scope {
            durable: self.spec.name.clone(),
            filter,
            config,
            skipped_to: if self.demand.starts_at_latest { consumer.start() - 1 } else { self.skipped_to },
            reread_to: if went_back || is_successor { last } else { inherited },
            deliveries: 0,
            delivered_to: 0,
            first_read: Some(self.first_read().max(taken_over_at + 1)),
            dropped,
            narrower,
        }
    }

    /// Returns [`Scope::narrower`]. Only a new consumer at the stream's start delivers what an edit has passed over.
    fn narrower(&self, consumer: &ConsumerInfo, filter: &Filter) -> Vec<(Filter, u64)> {
        let is_own = self.own_index(consumer).is_some();
        let Some(scope) =
            self.same_stream().and(self.stored_scope()).filter(|_| is_own || consumer.start() > 1)
        else {
            return Vec::new();
        };
        let edit = (is_own && self.is_widened(consumer))
            .then(|| (scope.filter.clone(), consumer.delivered.stream_seq));
        let all = scope.narrower.iter().cloned().chain(edit);
        all.map(|(narrower, until)| (narrower.intersection(filter), until)).collect()
    }

    /// Returns the first sequence that no worker has received. The server moves a consumer past what the stream lacks.
    pub fn first_unread(&self, consumer: &ConsumerInfo) -> u64 {
        let deliveries = consumer.delivered.consumer_seq;
        let next =
            if deliveries == 0 { self.stream.state.first_seq } else { consumer.delivered.stream_seq + 1 };
        let Some(bookmark) = self.same_stream() else { return next };
        if self.own_index(consumer).is_none() && deliveries == 0 {
            return bookmark.floor + 1;
        }
        let unchanged = self.remembered().filter(|scope| scope.deliveries == deliveries);
        unchanged.map_or(next, |scope| scope.delivered_to + 1).max(bookmark.floor + 1)
    }

    /// Returns the sequences that workers received after the last bookmark, and that the stream has removed since. The
    /// server moves its floor past them whether or not they were acknowledged.
    pub fn unconfirmed(&self, consumer: &ConsumerInfo) -> Range<u64> {
        let first = self.stream.state.first_seq;
        // A consumer that has acknowledged a later message had a worker, which has reported what it lost.
        let bookmark = self.same_stream().filter(|_| consumer.floor() < first);
        bookmark.map_or(0..0, |bookmark| bookmark.floor + 1..self.first_unread(consumer).min(first))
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

    /// Returns which messages of `filter` these bookmarks show as processed.
    async fn processed(&self, bookmarks: &[Bookmark], filter: &Filter) -> Result<Vec<Span>, SourceError> {
        let mut spans = Vec::new();
        if self.log_bookmark().is_none() {
            return Ok(spans);
        }
        for bookmark in bookmarks.iter().filter(|bookmark| !self.is_restored(bookmark)) {
            let read = match &bookmark.scope {
                Some(scope) => &scope.filter,
                None if self.assumes_filter(bookmark) => filter,
                None => continue,
            };
            for mut span in bookmark.spans(read) {
                span.filter = span.filter.intersection(filter);
                if !span.filter.0.is_empty() {
                    span.floor = if self.is_current(bookmark) {
                        self.surviving_floor(span.floor, &span.time).await?
                    } else {
                        0
                    };
                    spans.push(span);
                }
            }
        }
        Ok(spans)
    }

    /// Returns whether a bookmark of version 0.1.2, which names no subjects, is taken to be for this consumer's.
    fn assumes_filter(&self, bookmark: &Bookmark) -> bool {
        let is_own = bookmark.durable(self.demand).is_none_or(|name| *name == self.spec.name);
        self.bookmark.is_some_and(|selected| ptr::eq(selected, bookmark))
            && (is_own || self.spec.subjects.is_empty())
    }

    /// Returns the first sequence at which `pattern` may have an unprocessed message.
    fn next_sequence(&self, spans: &[Span], pattern: &Filter) -> u64 {
        let floors = spans.iter().filter(|span| span.filter.covers(pattern)).map(|span| span.floor);
        floors.fold(self.skipped_to, u64::max) + 1
    }

    /// Returns the sequence from which only this inbox has processed messages, so that its bookmarks tell the whole story.
    fn first_read(&self) -> u64 {
        let current = self.bookmarks.iter().filter(|bookmark| self.is_current(bookmark));
        current.map(Bookmark::first_read).fold(1, u64::max)
    }

    /// Returns which bookmark describes this very consumer, rather than a former one with its name.
    fn own_index(&self, consumer: &ConsumerInfo) -> Option<usize> {
        self.bookmarks.iter().position(|bookmark| {
            bookmark.durable(self.demand).is_none_or(|name| *name == self.spec.name)
                && self.is_current(bookmark)
                && (bookmark.time.is_empty() || !precedes(&bookmark.time, &consumer.created))
        })
    }

    fn is_current(&self, bookmark: &Bookmark) -> bool {
        bookmark.stream_created == self.stream.created
    }

    fn stored_scope(&self) -> Option<&Scope> {
        self.bookmark?.scope.as_ref()
    }

    /// A work queue has deleted what was acknowledged, so it needs no position.
    fn log_bookmark(&self) -> Option<&Bookmark> {
        self.bookmark.filter(|_| self.stream.config.retention != "workqueue")
    }

    fn same_stream(&self) -> Option<&Bookmark> {
        self.bookmark.filter(|bookmark| self.is_current(bookmark))
    }

    /// A recreated stream has only messages that are later than the bookmark.
    fn is_restored(&self, bookmark: &Bookmark) -> bool {
        let state = &self.stream.state;
        !self.is_current(bookmark)
            && bookmark.floor > 0
            && state.messages > 0
            && precedes(&state.first_ts, &bookmark.time)
    }

    /// Returns what is left of a floor from this time. A stream that was restored from an older backup gives processed sequences to new messages.
    async fn surviving_floor(&self, floor: u64, time: &str) -> Result<u64, SourceError> {
        let mut later =
            self.message(json!({ "start_time": time, "next_by_subj": ">", "no_hdr": true })).await?;
        // A server that does not know `start_time` returns its first message.
        if let Some(first) = later.take_if(|message| precedes(&message.time, time)) {
            later = self.first_since(time, first.seq + 1..floor + 1).await?;
        }
        let kept = later.map_or(self.stream.state.last_seq, |message| message.seq.saturating_sub(1));
        Ok(floor.min(kept))
    }

    /// Bisects `sequences` for the first message that is not older than `time`. It may return one that follows them.
    async fn first_since(
        &self,
        time: &str,
        mut sequences: Range<u64>,
    ) -> Result<Option<StoredMessage>, SourceError> {
        let mut found = None;
        while !sequences.is_empty() {
            let middle = sequences.start.midpoint(sequences.end);
            match self.message(json!({ "seq": middle, "next_by_subj": ">" })).await? {
                Some(message) if precedes(&message.time, time) => sequences.start = message.seq + 1,
                message => (found, sequences.end) = (message.or(found), middle),
            }
        }
        Ok(found)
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

    fn other_stream(&self, problem: &str, bookmark: &Bookmark) -> SourceError {
        self.refusal(&format!(
            "{problem}, and its bookmark (sequence {} at {}) is from another stream, although this one has earlier \
             messages. If all of them are unprocessed, as after a move to another server, create it with \
             `opt_start_seq: 1`. If the stream is a restored copy, use the first unprocessed sequence",
            bookmark.floor, bookmark.time
        ))
    }

    fn refusal(&self, reason: &str) -> SourceError {
        SourceError::Misconfigured(format!("JetStream consumer `{}` {reason}", self.spec.name))
    }
}

/// Compares the server's UTC times, which sort as text without their `Z`.
fn precedes(time: &str, other: &str) -> bool {
    time.trim_end_matches('Z') < other.trim_end_matches('Z')
}
