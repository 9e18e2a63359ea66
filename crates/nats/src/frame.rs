//! Parses what a server sends, without assuming that subjects or headers are text.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

const MAX_LINE_BYTES: u64 = 1 << 20;
const ACK_PREFIX: &[u8] = b"$JS.ACK.";

pub(crate) enum Frame {
    /// The server's settings, as JSON.
    Info(Vec<u8>),
    Ping,
    Pong,
    Error(String),
    Message(RawMessage),
    Other,
}

/// A stream's message, or the status of a pull.
pub(crate) struct RawMessage {
    pub subscription: u64,
    pub subject: Vec<u8>,
    /// `None` for a status.
    pub ack_subject: Option<String>,
    /// The version line and the headers, which the server does not validate.
    pub head: Bytes,
    pub payload: Bytes,
}

impl RawMessage {
    pub fn size(&self) -> usize {
        self.subject.len() + self.head.len() + self.payload.len()
    }

    /// Returns the code and description of a status, such as `408` and `Request Timeout`.
    pub fn status(&self) -> Option<(u16, &str)> {
        let line = str::from_utf8(&self.head).ok()?.lines().next()?.strip_prefix("NATS/1.0")?.trim();
        let (code, description) = line.split_once(' ').unwrap_or((line, ""));
        Some((code.parse().ok()?, description))
    }

    /// Returns how many of a pull's messages the server will not send, if this status says.
    pub fn unsent(&self) -> Option<usize> {
        let mut lines = str::from_utf8(&self.head).ok()?.lines();
        lines.find_map(|line| line.strip_prefix("Nats-Pending-Messages:"))?.trim().parse().ok()
    }
}

/// Reads one frame. Cancelling this leaves the stream unusable.
pub(crate) async fn read(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Frame> {
    let mut line = Vec::with_capacity(256);
    (&mut *stream).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
    let line = line.strip_suffix(b"\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let (verb, arguments) = line.split_at(line.iter().position(|&byte| byte == b' ').unwrap_or(line.len()));
    let arguments = arguments.get(1..).unwrap_or_default();
    Ok(match verb {
        b"MSG" | b"HMSG" => {
            let (mut message, head_bytes, bytes) = parse_arguments(arguments, verb == b"HMSG")
                .ok_or_else(|| io::Error::other("the server sent an invalid message line"))?;
            let mut body = vec![0; bytes + 2];
            stream.read_exact(&mut body).await?;
            let body = Bytes::from(body);
            (message.head, message.payload) = (body.slice(..head_bytes), body.slice(head_bytes..bytes));
            Frame::Message(message)
        }
        b"INFO" => Frame::Info(arguments.to_vec()),
        b"PING" => Frame::Ping,
        b"PONG" => Frame::Pong,
        b"-ERR" => Frame::Error(String::from_utf8_lossy(arguments).trim_matches('\'').to_owned()),
        _ => Frame::Other,
    })
}

/// Parses `subject subscription [reply] [head-bytes] bytes` from the right, because only the subject is the producer's.
/// Returns the message without its body, and the two sizes.
fn parse_arguments(mut rest: &[u8], has_head: bool) -> Option<(RawMessage, usize, usize)> {
    let mut pop = || {
        let space = rest.iter().rposition(|&byte| byte == b' ')?;
        let token = &rest[space + 1..];
        rest = rest[..space].trim_ascii_end();
        Some(token)
    };
    let number = |token: &[u8]| str::from_utf8(token).ok()?.parse::<u32>().ok();
    let bytes = number(pop()?)?;
    let head_bytes = if has_head { number(pop()?).filter(|head| *head <= bytes)? } else { 0 };
    let (mut token, mut ack_subject) = (pop()?, None);
    if token.starts_with(ACK_PREFIX) {
        ack_subject = Some(String::from_utf8(token.to_vec()).ok()?);
        token = pop()?;
    }
    let subscription = number(token)?.into();
    let (head, payload) = Default::default();
    let message = RawMessage { subscription, subject: rest.to_vec(), ack_subject, head, payload };
    Some((message, head_bytes.try_into().ok()?, bytes.try_into().ok()?))
}
