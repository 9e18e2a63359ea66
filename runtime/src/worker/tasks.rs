//! A worker's drivers and maintenance tasks.

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tracing::error;

use crate::context::StopSignal;
use crate::error::WorkerError;
use handstamp_ops::tasks::{self, MaintenanceTask};

pub(super) type Running = BoxFuture<'static, Result<(), WorkerError>>;

pub(super) struct Tasks {
    drivers: mpsc::UnboundedSender<Running>,
    pub(super) stop_drivers: StopSignal,
    unstarted: Vec<BoxFuture<'static, ()>>,
    /// These stop last, so that the outbox relay sends what handlers published while draining.
    maintenance: Vec<JoinHandle<()>>,
    stop_maintenance: StopSignal,
}

impl Tasks {
    /// The receiver of `drivers` runs them.
    pub(super) fn new(drivers: mpsc::UnboundedSender<Running>) -> Self {
        Self {
            drivers,
            stop_drivers: StopSignal::default(),
            unstarted: Vec::new(),
            maintenance: Vec::new(),
            stop_maintenance: StopSignal::default(),
        }
    }

    /// Starts a driver. If it ends, the worker stops with its result.
    pub(super) fn drive<F>(&mut self, driver: impl FnOnce(watch::Receiver<bool>) -> F)
    where
        F: Future<Output = Result<(), WorkerError>> + Send + 'static,
    {
        let _stopped = self.drivers.send(Box::pin(driver(self.stop_drivers.subscribe())));
    }

    /// Adds a task for the next [`Self::start_maintenance`].
    pub(super) fn maintain(&mut self, task: impl MaintenanceTask + 'static) {
        self.unstarted.push(Box::pin(tasks::run(task, self.stop_maintenance.subscribe())));
    }

    pub(super) fn start_maintenance(&mut self) {
        self.maintenance.extend(self.unstarted.drain(..).map(tokio::spawn));
    }

    pub(super) async fn stop_maintenance(&mut self) {
        self.stop_maintenance.send();
        for task in &mut self.maintenance {
            if let Err(panic) = task.await {
                error!("a maintenance task failed, and resumes at the next start: {panic}");
            }
        }
    }

    pub(super) fn abort_maintenance(&self) {
        self.maintenance.iter().for_each(JoinHandle::abort);
    }
}
