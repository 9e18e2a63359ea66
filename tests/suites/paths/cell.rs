//! Sends events along one path, for one cell of the table.
//!
//! The first events take the path and meet the fault. Where a path starts in the database, later events are live ones.

use std::ops::RangeBounds;

use anyhow::ensure;
use axum::body::to_bytes;
use axum::http::StatusCode;
use handstamp_tests::{SESSION_TIMEOUT_MS, eventually};
use tokio::task::JoinHandle;

use crate::fixture::{Broker, Fixture, SOON, message};
use crate::handlers::{self, Consume};
use crate::recorder::Metrics;
use crate::script::{Behaviour, Event};
use crate::source::{DELIVERY_LIMIT, ENDANGERED};
use crate::worker::TestWorker;

pub const KEYS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Path {
    Kafka,
    Queue,
    Stored,
    Enqueued,
    Timer,
    Retried,
    Replayed,
    Rescued,
    Leased,
    Webhook,
    Request,
    Apply,
}

impl Path {
    /// Returns whether the sender owns the retries.
    pub fn is_direct(self) -> bool {
        matches!(self, Self::Webhook | Self::Request | Self::Apply)
    }

    pub fn starts_parked(self) -> bool {
        matches!(self, Self::Retried | Self::Replayed)
    }
}

/// The order that a row of the table guarantees.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Partition,
    Key,
    None,
}

#[derive(Clone, Copy)]
pub struct Row {
    pub path: Path,
    pub order: Order,
    pub handler: Consume,
}

impl Row {
    /// Creates an event for each key. Only events that the row orders share an account.
    fn events(self, fixture: &mut Fixture, keys: &[&str]) -> Vec<Event> {
        let is_serial = self.order == Order::Partition && matches!(fixture.broker, Broker::Kafka(_));
        let unit = is_serial.then_some("partition");
        keys.iter()
            .map(|&key| fixture.event(Some(key), (self.order != Order::None).then_some(key), unit))
            .collect()
    }

    /// Leaves the first events as dead letters that are not due.
    async fn park(self, fixture: &Fixture) {
        let behaviour = if self.path == Path::Retried { Behaviour::Fail } else { Behaviour::Reject };
        fixture.send_as(&fixture.events, behaviour).await;
        let handler = match self.order {
            Order::Partition => handlers::ONCE,
            Order::Key => handlers::ONCE_BY_KEY,
            Order::None => handlers::ONCE_UNORDERED,
        };
        let worker = fixture.start(handler).await;
        fixture.until_waiting("true", fixture.events.len()).await;
        worker.stop().await;
        fixture.postpone_retries().await;
        fixture.script.set_all(Behaviour::Succeed);
    }
}

pub struct Cell {
    pub worker: TestWorker,
    pub fixture: Fixture,
    /// The events that take the path: two for each key.
    pub first: Vec<Event>,
    row: Row,
    requests: Vec<(Event, JoinHandle<bool>)>,
    failed: Vec<Event>,
    baseline: Metrics,
    has_crashed: bool,
}

impl Cell {
    /// Starts a worker that has nothing to do yet.
    pub async fn new(row: Row) -> Self {
        Self::with_session(row, SESSION_TIMEOUT_MS).await
    }

    pub async fn with_session(row: Row, timeout: &'static str) -> Self {
        let mut fixture = match row.path {
            Path::Kafka | Path::Stored | Path::Retried | Path::Replayed | Path::Leased => {
                Fixture::kafka().await
            }
            Path::Queue => Fixture::queue().await,
            Path::Rescued => Fixture::queue_with(|terms| terms.delivery_limit = Some(DELIVERY_LIMIT)).await,
            Path::Enqueued | Path::Timer | Path::Webhook | Path::Request | Path::Apply => {
                Fixture::new(Broker::None).await
            }
        };
        fixture.session_timeout = timeout;
        let first = row.events(&mut fixture, &KEYS.repeat(2));
        if row.path.starts_parked() {
            row.park(&fixture).await;
        }
        let baseline = Metrics::now();
        let worker = fixture.start(row.handler).await;
        worker.until_ready(true).await;
        Self {
            worker,
            fixture,
            first,
            row,
            requests: Vec::new(),
            failed: Vec::new(),
            baseline,
            has_crashed: false,
        }
    }

    pub async fn send_first(&mut self) {
        match (self.row.path, &self.fixture.broker) {
            (Path::Retried, _) => self.fixture.make_retries_due().await,
            (Path::Replayed, _) => self.fixture.replay().await,
            (Path::Rescued, Broker::Queue(queue)) => {
                for event in &self.first {
                    queue.publish(&message(event).header(ENDANGERED, "yes").build());
                }
            }
            _ => self.deliver(&self.first.clone()).await,
        }
    }

    pub async fn send(&mut self, keys: &[&str]) -> Vec<Event> {
        let events = self.row.events(&mut self.fixture, keys);
        self.deliver(&events).await;
        events
    }

    async fn deliver(&mut self, events: &[Event]) {
        let request = match self.row.path {
            Path::Webhook => TestWorker::post,
            Path::Apply => TestWorker::apply,
            Path::Request => TestWorker::request,
            Path::Timer => return self.fixture.schedule(events).await,
            _ => return self.fixture.send(events).await,
        };
        self.requests.extend(events.iter().map(|event| (event.clone(), request(&self.worker, event))));
    }

    /// Waits for the direct calls, and counts those that failed and were not repeated yet.
    pub async fn failed_requests(&mut self) -> usize {
        for (event, response) in self.requests.drain(..) {
            if !response.await.unwrap_or(false) {
                self.failed.push(event);
            }
        }
        self.failed.len()
    }

    /// Repeats the direct calls that failed, as their sender would.
    pub async fn resend(&mut self) {
        if self.failed_requests().await > 0 {
            let failed = std::mem::take(&mut self.failed);
            self.deliver(&failed).await;
        }
    }

    pub async fn crash_and_restart(&mut self) {
        self.worker.crash();
        self.has_crashed = true;
        self.fixture.expire_leases().await;
        self.fixture.script.set_all(Behaviour::Succeed);
        self.worker = self.fixture.start(self.row.handler).await;
    }

    /// Waits until a metric's growth since the worker started is in a range.
    #[track_caller]
    pub fn until_metric(&self, selector: &str, range: impl RangeBounds<u64>) -> impl Future<Output = ()> {
        eventually(SOON, async move || {
            let found = Metrics::now().sum(selector) - self.baseline.sum(selector);
            ensure!(range.contains(&found), "{selector} grew by {found}");
            Ok(())
        })
    }

    /// Checks the state, health and metrics that every fault must end in. Only `rejected` may be applied late.
    pub async fn assert_recovered(&mut self, rejected: Option<&Event>) {
        let Row { path, order, .. } = self.row;
        self.fixture.assert_applied_once().await;
        let mut ordered = self.fixture.events.clone();
        ordered.retain(|event| rejected.is_none_or(|late| late.number != event.number));
        if order != Order::None && path == Path::Replayed {
            // Live events do not wait for an operator's replay.
            let (replayed, live) = ordered.split_at(self.first.len() - usize::from(rejected.is_some()));
            self.fixture.assert_order_of(replayed).await;
            self.fixture.assert_order_of(live).await;
        } else if order != Order::None && rejected.is_some() {
            self.fixture.assert_order_of(&ordered).await;
        } else {
            self.fixture.assert_applied_in_order().await;
        }
        assert_eq!(self.failed_requests().await, 0, "direct calls failed after the fault");
        self.worker.until_ready(true).await;
        if matches!(path, Path::Stored | Path::Rescued) {
            self.until_metric(r#"handstamp_messages_total{disposition="stored"}"#, 1..).await;
        }
        for gauge in ["handstamp_circuit_open", "handstamp_no_progress", "handstamp_consumer_paused"] {
            self.until_metric(gauge, 0..=0).await;
        }
        self.until_metric("handstamp_handler_duration_seconds_count", 1..).await;
        match path {
            Path::Request => self.assert_replies_repeat().await,
            Path::Timer => self.assert_timers_fired().await,
            _ => {}
        }
    }

    /// Checks that a retry of each request gets the reply of the call that committed, without another call.
    async fn assert_replies_repeat(&self) {
        let calls = self.fixture.script.calls();
        for event in &self.fixture.events {
            let response = self.worker.respond(event).await.expect("a response");
            assert_eq!(response.status(), StatusCode::CREATED);
            let body = to_bytes(response.into_body(), usize::MAX).await.expect("a body");
            let committed = format!("SELECT transaction FROM effects WHERE event = {}", event.number);
            assert_eq!(body, self.fixture.count(&committed).await.to_string());
        }
        assert_eq!(self.fixture.script.calls(), calls, "a retry reached the handler");
        assert_eq!(
            self.fixture.count("SELECT count(*) FROM handstamp.dead_letters").await,
            0,
            "a request was parked"
        );
        self.until_each_counted(r#"handstamp_requests_total{result="applied"}"#).await;
        let retries = self.fixture.events.len() as u64;
        self.until_metric(r#"handstamp_requests_total{result="repeated"}"#, retries..).await;
    }

    async fn assert_timers_fired(&self) {
        self.fixture.until_timers_fired().await;
        self.until_each_counted("handstamp_timers_fired_total").await;
        eventually(SOON, async || {
            let overdue = Metrics::now().gauge("handstamp_timers_overdue_seconds");
            ensure!(overdue == Some(0.0), "timers are reported as {overdue:?} s overdue");
            Ok(())
        })
        .await;
    }

    /// Waits until a counter has grown by one per event. A crash can come between a commit and its count.
    async fn until_each_counted(&self, selector: &str) {
        let events = self.fixture.events.len() as u64;
        let least = if self.has_crashed { 1 } else { events };
        self.until_metric(selector, least..=events).await;
    }
}
