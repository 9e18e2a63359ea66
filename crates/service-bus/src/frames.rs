//! Reads what the AMQP client discards from the frames that it receives: the broker's outcomes, the end of a drain, and
//! the bytes of a message that it cannot decode.

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use fe2o3_amqp::types::definitions::Role;
use fe2o3_amqp::types::messaging::DeliveryState;
use fe2o3_amqp::types::performatives::{Disposition, Performative, Transfer};
use handstamp_core::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};

use crate::encoding;

/// The length of a frame's header, and of a protocol header.
const HEADER_BYTES: usize = 8;
const AMQP_FRAME: u8 = 0;

pub(crate) type PendingOutcome = oneshot::Receiver<Option<DeliveryState>>;
type LinksByName = Arc<Mutex<HashMap<String, Weak<LinkEvents>>>>;

/// Observes one connection. Dropping it fails the socket, because the client's tasks spin while they wait for a silent
/// broker to end their sessions.
pub(crate) struct FrameObserver {
    attaching: LinksByName,
    _keeps_socket: oneshot::Sender<()>,
}

/// What has arrived for one link.
#[derive(Debug, Default)]
pub(crate) struct LinkEvents {
    /// The encoded messages that the client refuses, by delivery id.
    undecodable: Mutex<HashMap<u32, Vec<u8>>>,
    outcomes: Mutex<BTreeMap<u32, oneshot::Sender<Option<DeliveryState>>>>,
    /// How many messages the link has had in total, once a drain has used up its credit.
    pub drained: watch::Sender<Option<u64>>,
}

pub(crate) struct ObservedStream<S> {
    stream: S,
    observer_dropped: Option<oneshot::Receiver<()>>,
    /// The start of the next frame. The client fails the connection if a frame is too large.
    unparsed: Vec<u8>,
    attaching: LinksByName,
    /// An observed link has a channel to itself.
    links: HashMap<u16, ObservedLink>,
}

struct ObservedLink {
    events: Arc<LinkEvents>,
    messages: u64,
    /// The delivery id and bytes of an unfinished message.
    partial: Option<(u32, Vec<u8>)>,
}

impl FrameObserver {
    /// Wraps a connection's stream, from its first byte.
    pub fn new<S>(stream: S) -> (Self, ObservedStream<S>) {
        let (attaching, (keeps_socket, dropped)) = (LinksByName::default(), oneshot::channel());
        let stream = ObservedStream {
            stream,
            observer_dropped: Some(dropped),
            unparsed: Vec::new(),
            attaching: Arc::clone(&attaching),
            links: HashMap::new(),
        };
        (Self { attaching, _keeps_socket: keeps_socket }, stream)
    }

    /// Observes a link that is about to attach.
    pub fn observe(&self, link: &str) -> Arc<LinkEvents> {
        let events = Arc::default();
        lock(&self.attaching).insert(link.to_owned(), Arc::downgrade(&events));
        events
    }
}

impl LinkEvents {
    pub fn take_undecodable(&self, delivery_id: u32) -> Option<Vec<u8>> {
        lock(&self.undecodable).remove(&delivery_id)
    }

    /// Returns the state in which the broker will settle a delivery. It fails if the link ends first.
    pub fn expect_outcome(&self, delivery_id: u32) -> PendingOutcome {
        let (sender, receiver) = oneshot::channel();
        lock(&self.outcomes).insert(delivery_id, sender);
        receiver
    }

    fn settle(&self, disposition: &Disposition) {
        let (first, mut outcomes) = (disposition.first, lock(&self.outcomes));
        let last = disposition.last.unwrap_or(first).max(first);
        let settled: Vec<_> = outcomes.range(first..=last).map(|(id, _)| *id).collect();
        for waiter in settled.iter().filter_map(|id| outcomes.remove(id)) {
            let _timed_out = waiter.send(disposition.state.clone());
        }
    }
}

impl ObservedLink {
    fn transfer(&mut self, transfer: &Transfer, payload: &[u8]) {
        let has_several_frames = self.partial.is_some();
        let (id, mut message) =
            self.partial.take().unwrap_or((transfer.delivery_id.unwrap_or_default(), Vec::new()));
        if transfer.aborted {
            return;
        }
        message.extend_from_slice(payload);
        if transfer.more {
            self.partial = Some((id, message));
            return;
        }
        self.messages += 1;
        if encoding::client_refuses(&message, has_several_frames) {
            lock(&self.events.undecodable).insert(id, message);
        }
    }
}

impl Drop for ObservedLink {
    fn drop(&mut self) {
        lock(&self.events.outcomes).clear();
    }
}

impl<S> ObservedStream<S> {
    fn parse(&mut self, bytes: &[u8]) {
        let mut unparsed = std::mem::take(&mut self.unparsed);
        unparsed.extend_from_slice(bytes);
        let mut rest = unparsed.as_slice();
        while let Some(&[size @ .., words, kind, high, low]) = rest.first_chunk::<HEADER_BYTES>() {
            if &size == b"AMQP" {
                rest = &rest[HEADER_BYTES..];
                continue;
            }
            let length = (u32::from_be_bytes(size) as usize).max(HEADER_BYTES);
            let Some((frame, next)) = rest.split_at_checked(length) else { break };
            if let Some(body) = frame.get(4 * usize::from(words)..).filter(|_| kind == AMQP_FRAME) {
                self.parse_frame(u16::from_be_bytes([high, low]), body);
            }
            rest = next;
        }
        let parsed = unparsed.len() - rest.len();
        unparsed.drain(..parsed);
        self.unparsed = unparsed;
    }

    fn parse_frame(&mut self, channel: u16, body: &[u8]) {
        let Some((performative, payload)) = encoding::split_value(body) else { return };
        let Ok(performative) = serde_amqp::from_slice::<Performative>(performative) else { return };
        match (performative, self.links.get_mut(&channel)) {
            (Performative::Attach(attach), _) => {
                if let Some(events) =
                    lock(&self.attaching).remove(&attach.name).and_then(|link| link.upgrade())
                {
                    self.links.insert(channel, ObservedLink { events, messages: 0, partial: None });
                }
            }
            (Performative::Detach(_) | Performative::End(_), _) => drop(self.links.remove(&channel)),
            (Performative::Transfer(transfer), Some(link)) => link.transfer(&transfer, payload),
            (Performative::Disposition(disposition), Some(link))
                if disposition.settled && matches!(disposition.role, Role::Sender) =>
            {
                link.events.settle(&disposition);
            }
            (Performative::Flow(flow), Some(link)) if flow.link_credit == Some(0) => {
                link.events.drained.send_replace(Some(link.messages));
            }
            _ => {}
        }
    }
}

impl<S> fmt::Debug for ObservedStream<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObservedStream").finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.observer_dropped.take_if(|dropped| Pin::new(dropped).poll(cx).is_ready());
        if self.observer_dropped.is_none() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.parse(&buf.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ObservedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
