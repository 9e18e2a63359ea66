//! The frames on their way from the socket to lapin, which buffers without a limit and cannot skip a message.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use bytes::{Buf, BytesMut};
use lapin::types::parsing::parse_field_table;
use tracing::warn;

use crate::repair::Removed;

const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
/// A frame's type, channel and size.
const PREFIX: usize = 7;
const FRAME_END: u8 = 0xCE;
/// The class and method of `connection.start`.
const START: [u8; 4] = [0, 10, 0, 10];
/// The class and method of `basic.deliver`.
const DELIVER: [u8; 4] = [0, 60, 0, 60];

/// Shared by a connection's socket and its consumer. It assumes that only one channel has deliveries.
#[derive(Clone, Debug)]
pub(crate) struct Wire(Arc<Mutex<Frames>>);

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub(crate) struct Frames {
    pub frame_max: usize,
    /// Whether the server is RabbitMQ 3. lapin does not keep the server's properties.
    pub is_version_3: bool,
    /// The tag of the latest delivery.
    pub last_tag: u64,
    /// The payload bytes that lapin has and the worker has not received.
    unread: usize,
    /// No delivery starts above this. The broker then keeps the rest.
    max_unread: usize,
    reader: Option<Waker>,
    removed: HashMap<u64, Removed>,
    has_warned: bool,
    /// Whether lapin has written since the last pause began.
    has_written: bool,
    is_closing: bool,
    /// Whether the frames of the current delivery are dropped.
    skips: bool,
}

/// Why no further frame can be passed on.
pub(crate) enum Wait {
    Socket,
    Worker,
}

impl Wire {
    pub fn new(max_unread: usize) -> Self {
        Self(Arc::new(Mutex::new(Frames { frame_max: usize::MAX, max_unread, ..Frames::default() })))
    }

    pub fn lock(&self) -> MutexGuard<'_, Frames> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Frames {
    /// Moves the complete frames from `input` to `output`. `reader` is woken when the worker has made room.
    pub fn pass(&mut self, input: &mut BytesMut, output: &mut BytesMut, reader: &Waker) -> Wait {
        while let Some(&[kind, _, _, size @ ..]) = input.first_chunk::<PREFIX>() {
            // Let lapin report a peer that speaks another protocol.
            if !matches!(kind, METHOD | HEADER | BODY | HEARTBEAT) {
                output.unsplit(input.split());
                break;
            }
            let Some(frame) = input.get(..=PREFIX + u32::from_be_bytes(size) as usize) else { break };
            let payload = &frame[PREFIX..frame.len() - 1];
            let is_delivery = kind == METHOD && payload.starts_with(&DELIVER);
            if is_delivery && self.unread > self.max_unread && !self.is_closing {
                // The broker's heartbeats wait behind the deliveries, so answer lapin's own.
                if std::mem::take(&mut self.has_written) {
                    output.extend_from_slice(&[HEARTBEAT, 0, 0, 0, 0, 0, 0, FRAME_END]);
                }
                self.reader = Some(reader.clone());
                return Wait::Worker;
            }
            if kind == METHOD {
                self.skips = is_delivery && self.is_closing;
                self.is_version_3 |= major_version(payload) == Some(3);
            }
            if !self.skips {
                let repaired = self.repair(kind, is_delivery, payload);
                let payload = repaired.as_deref().unwrap_or(payload);
                output.extend_from_slice(&frame[..3]);
                output.extend_from_slice(&u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes());
                output.extend_from_slice(payload);
                output.extend_from_slice(&[FRAME_END]);
            }
            input.advance(frame.len());
        }
        Wait::Socket
    }

    fn repair(&mut self, kind: u8, is_delivery: bool, payload: &[u8]) -> Option<Vec<u8>> {
        let mut removed = Removed::default();
        let repaired = if is_delivery {
            let (tag, repaired) = removed.repair_deliver(payload)?;
            self.last_tag = tag;
            repaired
        } else if kind == HEADER {
            removed.repair_header(payload, self.frame_max - PREFIX - 1)?
        } else {
            self.unread += if kind == BODY { payload.len() } else { 0 };
            return None;
        };
        if !removed.is_empty() {
            if !std::mem::replace(&mut self.has_warned, true) {
                warn!("a RabbitMQ message breaks the protocol, and is read as bytes: {}", removed.describe());
            }
            let earlier = self.removed.entry(self.last_tag).or_default();
            earlier.properties.extend(removed.properties);
            earlier.headers.extend(removed.headers);
        }
        Some(repaired)
    }

    /// Records that the worker has received a delivery, and returns what was taken out of it.
    pub fn received(&mut self, tag: u64, payload_bytes: usize) -> Removed {
        self.unread = self.unread.saturating_sub(payload_bytes);
        self.reader.take().into_iter().for_each(Waker::wake);
        self.removed.remove(&tag).unwrap_or_default()
    }

    pub fn written(&mut self) {
        self.has_written = true;
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Drops all further deliveries, so that the answer to a close can arrive.
    pub fn close(&mut self) {
        self.is_closing = true;
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

/// Returns the server's major version, if `method` is `connection.start`.
fn major_version(method: &[u8]) -> Option<u32> {
    // The protocol's version precedes the table.
    let (_, properties) = parse_field_table(method.strip_prefix(&START)?.get(2..)?).ok()?;
    let version = properties.inner().get("version")?.as_long_string()?;
    str::from_utf8(version.as_bytes()).ok()?.split('.').next()?.parse().ok()
}
