//! What a handler writes through its inbox: events, jobs, timers and a result.

use std::sync::Arc;

use uuid::Uuid;

use super::id_seed::IdSeed;
use crate::api::follow_up::{self, FollowUp, Job, Timer};
use crate::api::request::Identity;
use crate::api::{HandlerSpec, Inbox, Store};
use crate::db::SqlxSession;
use crate::jobs::{JobCancellation, Submitter};
use crate::outbox::publish::EventOrigin;
use crate::outbox::{self, EventWriter};
use crate::retention::results::{self, CallerHash, NewResult};
use crate::timers::TimerName;
use crate::transaction::role::Role;
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_core::record::{KAFKA, NewEvent, Record};
use handstamp_core::tenant::TENANT;

impl<DB: Store> Inbox<DB> {
    /// Publishes an event if and only if the transaction commits. Returns the event's id.
    ///
    /// The event is written to the outbox after the handler returns, so that the handler's row locks order it.
    /// After the commit, it is sent to Kafka by a worker whose
    /// handlers take an `Inbox` or `Effects`, or by `handstamp relay`. All of these need write access to the topics.
    /// [`Record::via`] selects another broker.
    /// Delivery is at least once. Events with the same topic and key are sent in the order they were written, except
    /// that an event whose transaction commits late is sent later.
    ///
    /// The id is derived from the consumer, the message's key and the number of events already published for the
    /// message, so it is the same on every delivery. The handler of a batch or a request gets a new version 7 UUID instead.
    /// With `mode = upsert` and a key that may repeat, the id is derived from the broker's copy of the message, and is new if
    /// that has neither a position nor an id.
    ///
    /// A derived id is a version 8 UUID and contains no timestamp. If a downstream consumer uses daily tables or
    /// detects late events by the time in the key, set a version 7 id with `Record::event_id`.
    ///
    /// ```no_run
    /// use handstamp::{BoxError, Inbox, Json, Record, idempotent};
    /// use sqlx::Postgres;
    /// # #[derive(serde::Deserialize)] struct Order { id: i64 }
    ///
    /// #[idempotent(consumer = "orders", key = header("event_id"))]
    /// async fn order(Json(order): Json<Order>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    ///     sqlx::query("INSERT INTO orders (id) VALUES ($1)").bind(order.id).execute(&mut **inbox).await?;
    ///     let invoice = serde_json::json!({ "order": order.id });
    ///     inbox.publish(Record::to("invoices").key(order.id.to_string()).json(&invoice)?).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails if the record is invalid.
    pub async fn publish(&mut self, record: Record) -> sqlx::Result<String> {
        Ok(self.publish_all([record]).await?.concat())
    }

    /// Publishes events as [`publish`](Self::publish) does, in their order, with one statement for every thousand. Returns
    /// their ids.
    ///
    /// # Errors
    /// As [`publish`](Self::publish). It writes none if a record is invalid.
    #[expect(clippy::unused_async, reason = "it is awaited like the other methods")]
    pub async fn publish_all(
        &mut self,
        records: impl IntoIterator<Item = Record>,
    ) -> sqlx::Result<Vec<String>> {
        let before = self.published;
        let records = records.into_iter().map(|mut record| {
            record.inherit(&self.forwarded);
            (record, self.take_id())
        });
        let records = records.collect();
        let events = follow_up::into_events(records).inspect_err(|_| self.published = before)?;
        let ids = events.iter().map(|(_, event)| event.event_id.clone()).collect();
        self.events.extend(events);
        Ok(ids)
    }

    pub(super) async fn write_events(&mut self, events: Vec<(String, NewEvent)>) -> sqlx::Result<()> {
        let consumer = self.claimed.ok_or(sqlx::Error::RowNotFound)?;
        self.switch_role(Role::Worker).await?;
        let cluster = self.cluster(events.iter().any(|(destination, _)| destination == KAFKA));
        let origin = EventOrigin { consumer, cluster: cluster.as_deref() };
        let written =
            follow_up::write_events(&mut SqlxSession::<DB>(self.transaction.connection()), origin, events)
                .await;
        self.return_to_handler(written).await
    }

    /// Returns the cluster that events for Kafka name, and tells the worker that it has published.
    pub(super) fn cluster(&self, is_for_kafka: bool) -> Option<Arc<str>> {
        is_for_kafka.then(|| EventWriter::publish_for(self.transaction.pool(), self.consumer)).flatten()
    }

    /// Enqueues a job if and only if the transaction commits. Returns its id, which is derived as in
    /// [`publish`](Self::publish).
    ///
    /// A worker that has the job's handler (`WorkerBuilder::consume_enqueued`) runs it through that consumer's inbox, with its
    /// own retries and dead letters.
    ///
    /// # Errors
    /// Fails if no worker has registered the consumer, the job is invalid, [another job has its id](Job::id), or the
    /// database fails.
    pub async fn submit(&mut self, job: Job) -> sqlx::Result<String> {
        self.add(job.into()).await
    }

    /// Submits jobs as [`submit`](Self::submit) does, with one statement for every thousand. Returns their ids.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub async fn submit_all(&mut self, jobs: impl IntoIterator<Item = Job>) -> sqlx::Result<Vec<String>> {
        let jobs = jobs.into_iter().map(|job| {
            let id = self.next_id();
            self.published = self.published.saturating_add(1);
            (job.inherit(&self.forwarded), id)
        });
        let jobs = jobs.collect();
        self.write_jobs(jobs, Submitter::Handler).await
    }

    pub(super) async fn write_jobs(
        &mut self,
        jobs: Vec<(Job, Option<Uuid>)>,
        submitter: Submitter,
    ) -> sqlx::Result<Vec<String>> {
        self.switch_role(Role::Worker).await?;
        let written =
            follow_up::submit_all(&mut SqlxSession::<DB>(self.transaction.connection()), jobs, submitter)
                .await;
        self.return_to_handler(written).await
    }

    /// Sets a timer if and only if the transaction commits. Returns the id of its job or event.
    ///
    /// # Errors
    /// As [`submit`](Self::submit) or [`publish`](Self::publish), and if the timer's name or time is invalid.
    pub async fn schedule(&mut self, timer: Timer) -> sqlx::Result<String> {
        self.add(timer.into()).await
    }

    /// Cancels a timer if and only if the transaction commits. That includes its job, while it waits for a worker or a retry.
    ///
    /// Returns `TooLate` if the job is running, may have taken effect or has failed, and leaves only that job alone. Returns `NotFound`
    /// if the timer was never set, its job has applied, or its event has reached the outbox.
    ///
    /// # Errors
    /// Fails if the name is invalid or the database fails.
    pub async fn cancel_timer(&mut self, timer: TimerName) -> sqlx::Result<JobCancellation> {
        self.switch_role(Role::Worker).await?;
        let cancelled =
            follow_up::cancel(&mut SqlxSession::<DB>(self.transaction.connection()), &timer).await;
        self.return_to_handler(cancelled).await
    }

    pub(crate) async fn add(&mut self, follow_up: FollowUp) -> sqlx::Result<String> {
        let id = self.write_follow_up(follow_up.inherit(&self.forwarded), self.next_id()).await?;
        self.published = self.published.saturating_add(1);
        Ok(id)
    }

    async fn write_follow_up(&mut self, follow_up: FollowUp, id: Option<Uuid>) -> sqlx::Result<String> {
        let consumer = self.claimed.ok_or(sqlx::Error::RowNotFound)?;
        self.switch_role(Role::Worker).await?;
        let cluster = self.cluster(follow_up.is_for_kafka());
        let origin = EventOrigin { consumer, cluster: cluster.as_deref() };
        let written =
            follow_up.write(&mut SqlxSession::<DB>(self.transaction.connection()), origin, id).await;
        self.return_to_handler(written).await
    }

    /// Takes from a message what the output of its call inherits.
    pub(crate) fn inherit(&mut self, spec: &HandlerSpec, message: &Message, submitted_at: Option<i64>) {
        self.id_seed = IdSeed::of(spec, message, self.key.as_ref(), submitted_at);
        self.defers_results = spec.records;
        if spec.options.is_request {
            self.request = Identity::of(message, spec.options.volatile);
            self.caller = CallerHash::of(message);
        }
        self.forwarded.clear();
        let tenant = spec.tenant(message, submitted_at.is_some()).ok().flatten();
        self.forwarded.extend(tenant.map(|tenant| (TENANT, tenant)));
        for &name in spec.options.forward {
            for value in message.headers().get_all(name).flatten() {
                let header = (name, value.to_vec());
                if !self.forwarded.contains(&header) {
                    self.forwarded.push(header);
                }
            }
        }
    }

    /// Stores a result for callers that resubmit this message. Read it with `stored_result`.
    ///
    /// The result commits with the message, is kept for the `retention` period, and costs one extra statement.
    ///
    /// # Errors
    /// Fails in a batch handler, with `mode = upsert`, if `result` cannot be serialized as JSON, or if the database
    /// fails.
    pub async fn store_result(&mut self, result: &impl serde::Serialize) -> sqlx::Result<()> {
        let result = serde_json::to_string(result).map_err(|error| sqlx::Error::Encode(error.into()))?;
        self.write_result(result).await
    }

    pub(super) async fn write_result(&mut self, json: String) -> sqlx::Result<()> {
        let result = self.new_result(json)?;
        self.write_results(&[result]).await
    }

    /// Returns the current message's result.
    pub(super) fn new_result(&self, json: String) -> sqlx::Result<NewResult> {
        let Some(key) = self.key.as_ref().map(Key::stored) else {
            let text = "cannot store a result from a handler that takes a batch of messages";
            return Err(sqlx::Error::Configuration(text.into()));
        };
        Ok(NewResult { key, json, caller: self.caller })
    }

    pub(super) async fn write_results(&mut self, results: &[NewResult]) -> sqlx::Result<()> {
        let consumer = self.claimed.ok_or(sqlx::Error::RowNotFound)?;
        self.switch_role(Role::Worker).await?;
        let written = results::write_all::<DB>(self.transaction.connection(), consumer, results).await;
        if self.return_to_handler(written).await? {
            return Ok(());
        }
        let text = "cannot store a result with `mode = upsert`, which stores no keys";
        Err(sqlx::Error::Configuration(text.into()))
    }

    /// Derives the id of the handler's next event or job. A batch handler has no key to derive it from.
    fn next_id(&self) -> Option<Uuid> {
        let key = self.key.as_ref()?;
        let seed = match self.id_seed {
            IdSeed::Key => key.stored(),
            IdSeed::Delivery(hash) => hash.to_vec(),
            IdSeed::None => return None,
        };
        Some(outbox::event_id(self.consumer, &seed, self.published))
    }

    pub(super) fn take_id(&mut self) -> Option<Uuid> {
        let id = self.next_id();
        self.published = self.published.saturating_add(1);
        id
    }
}
