//! Impatient clients of an `Idempotency-Key` endpoint.

use std::time::Duration;

use futures_util::future::join;

use super::clients::{Clients, WorkerSockets};
use crate::faults::oracle::ClientReplies;

const SEND_INTERVAL: Duration = Duration::from_millis(500);

pub fn start(sockets: WorkerSockets) -> Clients<ClientReplies> {
    Clients::start(SEND_INTERVAL, move |number| send_copies(sockets.clone(), number))
}

/// Sends two copies at once, to different workers if there are several, and a third after their replies.
async fn send_copies(sockets: WorkerSockets, number: usize) -> ClientReplies {
    let length = number.to_string().len();
    let request = format!(
        "POST /requests HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\nidempotency-key: request-{number}\r\n\r\n{number}"
    );
    let send = |turn| sockets.send(&request, turn, |status| status != 409 && status < 500);
    let (first, second) = join(send(number), send(number + 1)).await;
    let replies = [first, second, send(number + 2).await];
    ClientReplies { number: i64::try_from(number).expect("counts fit"), replies }
}
