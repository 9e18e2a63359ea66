//! Runs a worker until a signal or a driver ends it, and shuts it down in order.

use std::pin::pin;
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
use crate::context::{sleep_until, stopped};
use crate::error::WorkerError;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::requests;
use handstamp_ops::signal::CLOSING_TIME;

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
    let run = config.health.start_run();
    let result = supervise(config, signal, server).await;
    run.ended(result.as_ref().err().map(ToString::to_string));
    result
}

async fn supervise<DB: Store>(
    config: WorkerConfig<DB>,
    signal: Option<Signal>,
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
        Some(server) => drivers.spawn(serve(server, stopping, grace).boxed()),
        // A worker that only relays has no other driver.
        None => drivers.spawn(stopping.map(Ok).boxed()),
    };
    // The application's own signal lets startup finish, except beside a server, where that may wait for a broker indefinitely.
    let startup_patience =
        if signal.is_some() && !has_server { grace + CLOSING_TIME } else { Duration::ZERO };
    let (mut signal, mut signalled_at) = (pin!(shutdown::wait(signal)), None);
    let mut result = {
        let mut startup = Box::pin(start(config, &mut tasks, gate));
        let mut has_started = false;
        loop {
            let patience = if has_started { Duration::ZERO } else { startup_patience };
            tokio::select! {
                biased;
                Some(driver) = new_drivers.recv() => drop(drivers.spawn(driver)),
                started = &mut startup, if !has_started => match started {
                    Ok(()) => has_started = true,
                    Err(error) => break Err(error),
                },
                Some(ended) = drivers.join_next() => break WorkerError::joined(ended),
                signalled = &mut signal, if signalled_at.is_none() => match signalled {
                    Ok(()) => signalled_at = Some(Instant::now()),
                    Err(error) => break Err(error),
                },
                () = sleep_until(signalled_at.map(|at| at + patience)) => {
                    info!("shutting down: finishing running handlers, then acknowledging their messages");
                    break Ok(());
                }
            }
        }
    };
    let grace_ends = signalled_at.unwrap_or_else(Instant::now) + grace;
    let shut_down = async {
        loop {
            health.update(|health| health.stopping(result.as_ref().err().map(ToString::to_string)));
            tasks.stop_drivers.send();
            let Some(ended) = drivers.join_next().await else { break };
            if result.is_ok() {
                result = WorkerError::joined(ended);
            }
        }
        if has_server && timeout_at(grace_ends, requests::until_finished(&pool)).await.is_err() {
            warn!("requests are still running after {grace:?}; they roll back when the process exits");
        }
        tasks.stop_maintenance().await;
    };
    if timeout_at(grace_ends + CLOSING_TIME, shut_down).await.is_err() {
        tasks.abort_maintenance();
        warn!(
            "the shutdown has reached its deadline, perhaps because the database or a broker is silent; the next worker \
             continues the unfinished work"
        );
    }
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
