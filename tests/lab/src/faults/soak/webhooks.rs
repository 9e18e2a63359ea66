//! A webhook sender. Like a real one, it resends each request until it gets a 200, and sends some twice.

use std::time::Duration;

use futures_util::future::join;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::clients::{Clients, WorkerSockets};
use crate::faults::worker::Service;

const SEND_INTERVAL: Duration = Duration::from_millis(250);
/// One in this many webhooks is sent twice at once, to different workers if there are several.
const DUPLICATE_EVERY: usize = 4;

pub fn start(sockets: WorkerSockets) -> Clients<()> {
    Clients::start(SEND_INTERVAL, move |number| deliver(sockets.clone(), number))
}

async fn deliver(sockets: WorkerSockets, number: usize) {
    let request = request(number);
    let send = |turn| sockets.send(&request, turn, |status| status == 200);
    if number.is_multiple_of(DUPLICATE_EVERY) {
        join(send(number), send(number + 1)).await;
    } else {
        send(number).await;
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
