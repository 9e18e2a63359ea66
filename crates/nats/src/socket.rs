//! The connection on which a reader pulls messages.
//!
//! `async-nats` drops its connection at a subject or header that it cannot parse as text, although the server stores
//! them. Such a message would block its consumer indefinitely, so deliveries bypass that client.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use handstamp_core::error::BoxError;
use handstamp_core::source::SourceError;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connection::{Connection, server_error};
use crate::frame::{self, Frame, RawMessage};

const TIMEOUT: Duration = Duration::from_secs(5);
const READ_BUFFER_BYTES: usize = 64 << 10;

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Greeting {
    tls_required: bool,
    nonce: String,
}

/// Has one subscription at a time. Each pull limits its messages and bytes, which bounds the channel.
pub(crate) struct PullSocket {
    commands: UnboundedSender<String>,
    frames: UnboundedReceiver<io::Result<Frame>>,
    /// The messages that arrived during a flush.
    buffered: VecDeque<RawMessage>,
    subscription: u64,
    unanswered_pings: usize,
    /// Dropping it closes the connection.
    _task: JoinSet<()>,
}

impl PullSocket {
    /// Connects to the same server as `connection`, as the same user.
    pub async fn open(connection: &Connection) -> Result<Self, SourceError> {
        let connected = timeout(TIMEOUT, Box::pin(connect(connection))).await;
        let (stream, login) = connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            SourceError::unavailable(format!("cannot open a second connection to NATS: {error}"))
        })?;
        let ((commands, outgoing), (incoming, frames)) = (unbounded_channel(), unbounded_channel());
        let mut task = JoinSet::new();
        task.spawn(run(stream, commands.clone(), outgoing, incoming));
        let buffered = VecDeque::new();
        let mut socket =
            Self { commands, frames, buffered, subscription: 0, unanswered_pings: 0, _task: task };
        socket.send(login);
        socket.flush().await?;
        Ok(socket)
    }

    /// Replaces the subscription. Messages for the previous one are discarded.
    pub async fn subscribe(&mut self, subject: &str) -> Result<(), SourceError> {
        let previous = self.subscription;
        self.subscription += 1;
        self.buffered.clear();
        self.send(format!("UNSUB {previous}\r\nSUB {subject} {}\r\n", self.subscription));
        self.flush().await
    }

    /// Ends the subscription, and returns its unread messages.
    pub async fn unsubscribe(&mut self) -> VecDeque<RawMessage> {
        self.send(format!("UNSUB {}\r\n", self.subscription));
        let _disconnected = self.flush().await;
        std::mem::take(&mut self.buffered)
    }

    pub fn request(&self, subject: &str, reply: &str, body: &str) {
        self.send(format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len()));
    }

    pub fn has_unread(&self) -> bool {
        !self.buffered.is_empty() || !self.frames.is_empty()
    }

    /// Waits for a message. Cancelling this loses none.
    pub async fn next(&mut self) -> Result<RawMessage, SourceError> {
        loop {
            if let Some(message) = self.buffered.pop_front() {
                return Ok(message);
            }
            self.advance().await?;
        }
    }

    /// Waits until the server has processed every command.
    pub async fn flush(&mut self) -> Result<(), SourceError> {
        self.send("PING\r\n".to_owned());
        self.unanswered_pings += 1;
        while self.unanswered_pings > 0 {
            let advanced = timeout(TIMEOUT, self.advance()).await;
            advanced.map_err(|_| SourceError::unavailable("NATS does not respond"))??;
        }
        Ok(())
    }

    fn send(&self, command: String) {
        // The next read reports a broken connection.
        let _disconnected = self.commands.send(command);
    }

    async fn advance(&mut self) -> Result<(), SourceError> {
        match self.frames.recv().await.unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into())) {
            Ok(Frame::Message(message)) if message.subscription == self.subscription => {
                self.buffered.push_back(message);
            }
            Ok(Frame::Pong) => self.unanswered_pings = self.unanswered_pings.saturating_sub(1),
            Ok(Frame::Error(text)) => return Err(server_error(&text)),
            Ok(_) => {}
            Err(error) => {
                return Err(SourceError::unavailable(format!("the connection to NATS broke: {error}")));
            }
        }
        Ok(())
    }
}

/// Returns the stream after the greeting and the TLS handshake, and the command that logs in.
async fn connect(connection: &Connection) -> Result<(Box<dyn Transport>, String), BoxError> {
    let Connection { address, login, tls, .. } = connection;
    let mut tcp = TcpStream::connect((address.host(), address.port())).await?;
    tcp.set_nodelay(true)?;
    let (stream, greeting): (Box<dyn Transport>, _) = if tls.is_first {
        let mut stream = tls.secure(address.host(), tcp).await?;
        let greeting = read_greeting(&mut stream).await?;
        (Box::new(stream), greeting)
    } else {
        let greeting = read_greeting(&mut tcp).await?;
        if tls.is_required || greeting.tls_required {
            (Box::new(tls.secure(address.host(), tcp).await?), greeting)
        } else {
            (Box::new(tcp), greeting)
        }
    };
    let auth = login.answer(greeting.nonce.as_bytes());
    let options = json!({
        "name": "handstamp pulls", "verbose": false, "pedantic": false, "headers": true, "no_responders": true,
        "user": auth.username, "pass": auth.password, "auth_token": auth.token, "jwt": auth.jwt, "nkey": auth.nkey,
        "sig": auth.signature.map(|signature| URL_SAFE_NO_PAD.encode(signature)),
    });
    Ok((stream, format!("CONNECT {options}\r\n")))
}

async fn read_greeting(stream: &mut impl Transport) -> Result<Greeting, BoxError> {
    // A larger buffer could swallow the start of the next frame.
    match frame::read(&mut BufReader::with_capacity(1, stream)).await? {
        Frame::Info(json) => Ok(serde_json::from_slice(&json)?),
        _ => Err("the server sent no greeting".into()),
    }
}

/// Keeps reading while the worker is busy. The server disconnects a client that falls behind or misses its pings.
async fn run(
    stream: Box<dyn Transport>,
    commands: UnboundedSender<String>,
    mut outgoing: UnboundedReceiver<String>,
    incoming: UnboundedSender<io::Result<Frame>>,
) {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, reader);
    let read = async {
        loop {
            let is_open = match frame::read(&mut reader).await? {
                Frame::Ping => commands.send("PONG\r\n".to_owned()).is_ok(),
                frame => incoming.send(Ok(frame)).is_ok(),
            };
            if !is_open {
                return io::Result::Ok(());
            }
        }
    };
    let write = async {
        while let Some(command) = outgoing.recv().await {
            writer.write_all(command.as_bytes()).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    if let Err(error) = tokio::try_join!(read, write) {
        let _dropped = incoming.send(Err(error));
    }
}
