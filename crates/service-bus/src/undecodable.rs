//! Keeps the bytes of messages that the AMQP client cannot decode, so that none is lost.
//!
//! The client reports only such a message's delivery tag, so this reads the same frames from the socket.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use fe2o3_amqp::types::performatives::Performative;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::encoding;

/// The length of a frame's header, and of a protocol header.
const HEADER_BYTES: usize = 8;
const AMQP_FRAME: u8 = 0;

/// The encoded messages, by delivery tag.
#[derive(Clone, Debug, Default)]
pub(crate) struct UndecodableMessages(Arc<Mutex<HashMap<Vec<u8>, Vec<u8>>>>);

impl UndecodableMessages {
    pub fn take(&self, delivery_tag: &[u8]) -> Option<Vec<u8>> {
        self.lock().remove(delivery_tag)
    }

    /// Wraps a connection's stream, from its first byte.
    pub fn record<S>(&self, stream: S) -> RecordingStream<S> {
        RecordingStream { stream, unparsed: Vec::new(), partial: HashMap::new(), messages: self.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct RecordingStream<S> {
    stream: S,
    /// The start of the next frame. The client fails the connection if a frame is too large.
    unparsed: Vec<u8>,
    /// The tag and bytes of each unfinished message, by channel. A channel has one receiver.
    partial: HashMap<u16, (Vec<u8>, Vec<u8>)>,
    messages: UndecodableMessages,
}

impl<S> RecordingStream<S> {
    fn parse(&mut self, bytes: &[u8]) {
        let mut unparsed = std::mem::take(&mut self.unparsed);
        unparsed.extend_from_slice(bytes);
        let mut rest = unparsed.as_slice();
        while let Some(&[a, b, c, d, words, kind, high, low]) = rest.first_chunk::<HEADER_BYTES>() {
            if rest.starts_with(b"AMQP") {
                rest = &rest[HEADER_BYTES..];
                continue;
            }
            let length = (u32::from_be_bytes([a, b, c, d]) as usize).max(HEADER_BYTES);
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
        match serde_amqp::from_slice(performative) {
            Ok(Performative::Transfer(transfer)) if !transfer.aborted => {
                let tag = transfer.delivery_tag.map(|tag| tag.to_vec()).unwrap_or_default();
                let has_several_frames = self.partial.contains_key(&channel);
                let (tag, mut message) = self.partial.remove(&channel).unwrap_or((tag, Vec::new()));
                message.extend_from_slice(payload);
                if transfer.more {
                    self.partial.insert(channel, (tag, message));
                } else if encoding::client_refuses(&message, has_several_frames) {
                    self.messages.lock().insert(tag, message);
                }
            }
            Ok(Performative::Transfer(_) | Performative::End(_)) => drop(self.partial.remove(&channel)),
            _ => {}
        }
    }
}

impl<S> std::fmt::Debug for RecordingStream<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordingStream").finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RecordingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.parse(&buf.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RecordingStream<S> {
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
