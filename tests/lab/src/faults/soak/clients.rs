//! Starts clients at a steady rate, and sends their HTTP requests to the workers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::faults::journal::Journal;
use crate::faults::worker::Service;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Shorter than many faults, so that a resent request meets the original.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts clients, numbered from 1, until it is stopped or dropped.
pub struct Clients<T> {
    stop: oneshot::Sender<()>,
    task: JoinHandle<JoinSet<T>>,
}

impl<T: Send + 'static> Clients<T> {
    pub fn start<F: Future<Output = T> + Send + 'static>(
        interval: Duration,
        client: impl Fn(usize) -> F + Send + 'static,
    ) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut clients = JoinSet::new();
            while timeout(interval, &mut stopped).await.is_err() {
                let number = clients.len() + 1;
                clients.spawn(client(number));
            }
            clients
        });
        Self { stop, task }
    }

    /// Returns how many clients started, and the results of those that finish in time.
    pub async fn stop(self) -> (usize, Vec<T>) {
        let _ended = self.stop.send(());
        let mut clients = self.task.await.expect("failed to start a client");
        let (started, deadline, mut results) = (clients.len(), Instant::now() + STOP_TIMEOUT, Vec::new());
        while let Ok(Some(result)) = timeout_at(deadline, clients.join_next()).await {
            results.push(result.expect("a client panicked"));
        }
        (started, results)
    }
}

/// The sockets of a testbed's running workers.
#[derive(Clone)]
pub struct WorkerSockets {
    pub folder: PathBuf,
    pub journal: Arc<Journal>,
}

impl WorkerSockets {
    /// Tries the workers in turn until a status is final. Returns that status and the body.
    pub async fn send(&self, request: &str, mut turn: usize, is_final: fn(u16) -> bool) -> (u16, String) {
        loop {
            let processes = self.journal.processes();
            if let Some(index) = turn.checked_rem(processes.len()) {
                let socket = Service::socket(&self.folder, processes[index]);
                if let Ok(Ok(response)) = timeout(REQUEST_TIMEOUT, exchange(&socket, request)).await
                    && let Some((status, body)) = parse(&response)
                    && is_final(status)
                {
                    return (status, body.to_owned());
                }
            }
            turn += 1;
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn exchange(socket: &Path, request: &str) -> io::Result<String> {
    let (mut stream, mut response) = (UnixStream::connect(socket).await?, String::new());
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Returns `None` for a response that a kill cut short.
fn parse(response: &str) -> Option<(u16, &str)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    let length: usize = head.lines().find_map(|line| line.strip_prefix("content-length: "))?.parse().ok()?;
    (body.len() == length).then_some((status, body))
}
