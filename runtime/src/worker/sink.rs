//! Erases a sink's type, so that the relay is compiled in this crate.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use handstamp_core::error::BoxError;
use handstamp_core::sink::{NewEvent, Sent, Sink};

type Results = Result<Vec<Sent>, BoxError>;

type Route = Result<Option<String>, BoxError>;

pub(super) struct AnySink(Box<dyn DynSink>);

impl AnySink {
    pub(super) fn new(sink: impl Sink + 'static) -> Self {
        Self(Box::new(sink))
    }
}

impl Sink for AnySink {
    async fn outbox_route(&mut self) -> Route {
        self.0.route_boxed().await
    }

    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Results {
        let sending = AssertUnwindSafe(async { self.0.send_boxed(events, limit).await });
        sending.catch_unwind().await.unwrap_or_else(|_| Err("the sink panicked".into()))
    }
}

trait DynSink: Send {
    fn route_boxed(&mut self) -> BoxFuture<'_, Route>;

    fn send_boxed<'a>(&'a mut self, events: &'a [&'a NewEvent], limit: Duration) -> BoxFuture<'a, Results>;
}

impl<S: Sink> DynSink for S {
    fn route_boxed(&mut self) -> BoxFuture<'_, Route> {
        Box::pin(self.outbox_route())
    }

    fn send_boxed<'a>(&'a mut self, events: &'a [&'a NewEvent], limit: Duration) -> BoxFuture<'a, Results> {
        Box::pin(self.send(events, limit))
    }
}
