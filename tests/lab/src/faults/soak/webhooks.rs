//! A webhook sender. Like a real one, it resends each request until it gets a 200, and sends some twice.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::faults::journal::Journal;
use crate::faults::worker::Service;

const SEND_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Shorter than many faults, so that a resent request meets the original.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// One in this many webhooks is sent twice at once, to different workers if there are several.
const DUPLICATE_EVERY: usize = 4;

/// Sends webhooks, numbered from 1, until it is stopped or dropped.
pub struct WebhookSender {
    stop: oneshot::Sender<()>,
    task: JoinHandle<(usize, JoinSet<()>)>,
}

impl WebhookSender {
    pub fn start(sockets: PathBuf, journal: Arc<Journal>) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (mut number, mut deliveries) = (0_usize, JoinSet::new());
            while timeout(SEND_INTERVAL, &mut stopped).await.is_err() {
                number += 1;
                for copy in 0..=usize::from(number.is_multiple_of(DUPLICATE_EVERY)) {
                    deliveries.spawn(deliver(
                        request(number),
                        number + copy,
                        sockets.clone(),
                        Arc::clone(&journal),
                    ));
                }
            }
            (number, deliveries)
        });
        Self { stop, task }
    }

    /// Waits for the pending requests. Returns the number of webhooks, and whether each got its 200.
    pub async fn stop(self) -> (usize, bool) {
        let _ended = self.stop.send(());
        let (sent, deliveries) = self.task.await.expect("the sender panicked");
        (sent, timeout(STOP_TIMEOUT, deliveries.join_all()).await.is_ok())
    }
}

fn request(number: usize) -> String {
    let body = number.to_string();
    let mac = Hmac::<Sha256>::new_from_slice(Service::SECRET.as_bytes()).expect("HMAC takes any key");
    let (signature, length) = (hex::encode(mac.chain_update(&body).finalize().into_bytes()), body.len());
    format!(
        "POST / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\nevent-id: webhook-{number}\r\nx-hub-signature-256: sha256={signature}\r\n\r\n{body}"
    )
}

/// Tries the running workers in turn.
async fn deliver(request: String, mut turn: usize, sockets: PathBuf, journal: Arc<Journal>) {
    loop {
        let processes = journal.processes();
        if let Some(index) = turn.checked_rem(processes.len()) {
            let socket = Service::socket(&sockets, processes[index]);
            if matches!(timeout(REQUEST_TIMEOUT, is_accepted(&socket, &request)).await, Ok(Ok(true))) {
                return;
            }
        }
        turn += 1;
        sleep(RETRY_DELAY).await;
    }
}

async fn is_accepted(socket: &Path, request: &str) -> io::Result<bool> {
    let (mut stream, mut response) = (UnixStream::connect(socket).await?, Vec::new());
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200"))
}
