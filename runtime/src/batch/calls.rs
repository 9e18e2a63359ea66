//! Stops a consumer's external calls when its worker stops.

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::context::stopped;
use handstamp_inbox::apply::CallSupervisor;

pub(super) struct WorkerCalls {
    pub(super) stopping: watch::Receiver<bool>,
}

impl CallSupervisor for WorkerCalls {
    fn stopping(&self) -> BoxFuture<'static, ()> {
        Box::pin(stopped(self.stopping.clone()))
    }
}
