//! Runs a worker until a signal or a driver ends it, and shuts it down in order.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::config::WorkerConfig;
use super::server::Server;
use super::shutdown::{self, Signal};
use super::start::start;
use super::tasks::{Running, Tasks};
use crate::context::stopped;
use crate::error::WorkerError;
use handstamp_inbox::request;
use handstamp_inbox::store::Store;

/// The worker's entry point, compiled once per database.
pub(super) struct Run<DB: Store>(pub(super) fn(WorkerConfig<DB>, Option<Signal>, Option<Server>) -> Running);

impl<DB: Store> Run<DB> {
    pub(super) const NEW: Self = Self(|config, signal, server| Box::pin(run(config, signal, server)));
}

async fn run<DB: Store>(
    config: WorkerConfig<DB>,
    signal: Option<Signal>,
    server: Option<Server>,
) -> Result<(), WorkerError> {
    let (run, signal) = (config.health.start_run(), Box::pin(shutdown::wait(signal)));
    let result = supervise(config, signal, server).await;
    run.ended(result.as_ref().err().map(ToString::to_string));
    result
}

async fn supervise<DB: Store>(
    config: WorkerConfig<DB>,
    mut signal: Running,
    mut server: Option<Server>,
) -> Result<(), WorkerError> {
    let (health, pool, grace) = (config.health.clone(), config.pool.clone(), config.intervals.drain);
    let (spawner, mut new_drivers) = mpsc::unbounded_channel();
    let mut tasks = Tasks::new(spawner);
    let mut drivers = JoinSet::new();
    let has_server = server.is_some();
    let gate = server.as_mut().and_then(|server| server.gate.take());
    let stopping = stopped(tasks.stop_drivers.subscribe());
    match server {
        Some(server) => drivers.spawn(serve(server, stopping, grace)),
        // A worker that only relays has no other driver.
        None => drivers.spawn(stopping.map(Ok)),
    };
    let mut result = {
        let mut startup = Box::pin(start(config, &mut tasks, gate));
        let mut has_started = false;
        loop {
            tokio::select! {
                biased;
                Some(driver) = new_drivers.recv() => drop(drivers.spawn(driver)),
                started = &mut startup, if !has_started => match started {
                    Ok(()) => has_started = true,
                    Err(error) => break Err(error),
                },
                Some(ended) = drivers.join_next() => break WorkerError::joined(ended),
                // Beside a server, startup may wait for a broker indefinitely.
                signalled = &mut signal, if has_started || has_server => {
                    info!("shutting down: finishing running handlers, then acknowledging their messages");
                    break signalled;
                }
            }
        }
    };
    let deadline = Instant::now() + grace;
    loop {
        health.update(|health| health.stopping(result.as_ref().err().map(ToString::to_string)));
        tasks.stop_drivers.send();
        let Some(ended) = drivers.join_next().await else { break };
        result = result.and(WorkerError::joined(ended));
    }
    if has_server && timeout_at(deadline, request::until_finished(&pool)).await.is_err() {
        warn!("requests are still running after {grace:?}; they roll back when the process exits");
    }
    tasks.stop_maintenance().await;
    result
}

async fn serve(
    mut server: Server,
    stopping: impl Future<Output = ()>,
    grace: Duration,
) -> Result<(), WorkerError> {
    tokio::select! {
        ended = server.ended() => ended,
        () = stopping => server.stop(grace).await,
    }
}
