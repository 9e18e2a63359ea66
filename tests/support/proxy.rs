//! A TCP proxy that injects network faults.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::ConnectOptions;
use sqlx::postgres::PgConnectOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const HOST: &str = "127.0.0.1";
const BUFFER_SIZE: usize = 65_536;

/// Forwards connections to a server until it is dropped. It can stop forwarding, close connections, or cut one at a
/// chosen request.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    target: watch::Sender<Option<(String, u16)>>,
    mode: watch::Sender<Mode>,
    shared: Arc<Shared>,
    acceptor: JoinHandle<()>,
}

/// A fault for the next request that contains these bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Drops the request and closes the connection.
    Before(&'static [u8]),
    /// Forwards the request, drops its response and closes the connection.
    After(&'static [u8]),
    /// Drops the request and leaves the connection open.
    Silent(&'static [u8]),
}

impl Cut {
    /// The transaction rolls back.
    pub const BEFORE_COMMIT: Self = Self::Before(b"COMMIT\0");
    /// The transaction commits, but the client is not told.
    pub const AFTER_COMMIT: Self = Self::After(b"COMMIT\0");

    fn matches(self, request: &[u8]) -> bool {
        let (Self::Before(marker) | Self::After(marker) | Self::Silent(marker)) = self;
        // A statement also ends where another follows it in the same query.
        let contains = |bytes: &[u8]| request.windows(bytes.len()).any(|window| window == bytes);
        let is_followed = |statement: &[u8]| {
            [";", " AND CHAIN;"].iter().any(|end| contains(&[statement, end.as_bytes()].concat()))
        };
        contains(marker) || marker.strip_suffix(b"\0").is_some_and(is_followed)
    }
}

/// What happens to existing connections after a silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterSilence {
    /// They continue.
    Resumed,
    /// They stay open and silent indefinitely.
    HalfOpen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Forwarding,
    /// Forwards nothing, and keeps every connection open.
    Silent,
    /// Forwards new connections. The silenced ones stay half-open.
    ForwardingNew,
    /// Closes every connection, including new ones.
    Closing,
}

#[derive(Debug, Default)]
struct Shared {
    armed: Mutex<Option<Armed>>,
    silenced: Notify,
    /// The most round trips of any connection.
    round_trips: AtomicUsize,
}

impl Shared {
    fn armed(&self) -> MutexGuard<'_, Option<Armed>> {
        self.armed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct Armed {
    cut: Cut,
    /// Signalled after the cut.
    done: Option<oneshot::Sender<()>>,
}

impl Proxy {
    /// Starts a proxy for the server in these options.
    pub async fn to(server: &PgConnectOptions) -> Self {
        let proxy = Self::listen().await;
        proxy.redirect(server);
        proxy
    }

    /// Starts a proxy for a server that must know the proxy's port before it starts. Until it is redirected, the proxy
    /// closes every connection.
    pub async fn listen() -> Self {
        Self::start(Connection::forward).await
    }

    /// Like [`listen`](Self::listen), but `forward` gets each client and server socket, to rewrite their protocol. The
    /// proxy's own faults do not apply.
    pub async fn rewriting<F>(forward: impl Fn(TcpStream, TcpStream) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self::start(move |connection| forward(connection.client, connection.server)).await
    }

    async fn start<F>(forward: impl Fn(Connection) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind((HOST, 0)).await.expect("a free port");
        let port = listener.local_addr().expect("the listener is bound").port();
        let (target, current_target) = watch::channel(None::<(String, u16)>);
        let (mode, current_mode) = watch::channel(Mode::Forwarding);
        let shared = Arc::<Shared>::default();
        let state = Arc::clone(&shared);
        let acceptor = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Some(target) = current_target.borrow().clone() else { continue };
                // The server may be down.
                let Ok(server) = TcpStream::connect(&target).await else { continue };
                // Nagle's algorithm would delay requests that span several reads.
                let _closed = client.set_nodelay(true).and(server.set_nodelay(true));
                let connection =
                    Connection { client, server, mode: current_mode.clone(), shared: Arc::clone(&state) };
                tokio::spawn(forward(connection));
            }
        });
        Self { port, target, mode, shared, acceptor }
    }

    /// The loopback port that the proxy listens on.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns options that connect through the proxy.
    #[must_use]
    pub fn route(&self, options: PgConnectOptions) -> PgConnectOptions {
        options.host(HOST).port(self.port)
    }

    /// Returns the URL of a database through the proxy.
    #[must_use]
    pub fn url(&self, options: PgConnectOptions) -> String {
        self.route(options).to_url_lossy().into()
    }

    /// Sends new connections to another server.
    pub fn redirect(&self, server: &PgConnectOptions) {
        self.redirect_to(server.get_host(), server.get_port());
    }

    /// Sends new connections to this address.
    pub fn redirect_to(&self, host: &str, port: u16) {
        self.target.send_replace(Some((host.to_owned(), port)));
    }

    /// Counts the round trips of the busiest connection. On a busy machine, a client opens another connection to probe
    /// for lock waits.
    #[must_use]
    pub fn round_trips(&self) -> usize {
        self.shared.round_trips.load(Ordering::SeqCst)
    }

    /// Arms a cut, which fires once.
    pub fn cut(&self, cut: Cut) {
        *self.shared.armed() = Some(Armed { cut, done: None });
    }

    /// Arms a cut and waits for it. On timeout, disarms it and returns `false`.
    pub async fn cut_within(&self, cut: Cut, within: Duration) -> bool {
        let (done, fired) = oneshot::channel();
        *self.shared.armed() = Some(Armed { cut, done: Some(done) });
        let was_cut = timeout(within, fired).await.is_ok_and(|signal| signal.is_ok());
        *self.shared.armed() = None;
        was_cut
    }

    /// Waits until a [`Cut::Silent`] has fired.
    pub async fn silenced(&self) {
        self.shared.silenced.notified().await;
    }

    /// Stops forwarding and leaves the connections open.
    pub fn silence(&self) {
        self.mode.send_replace(Mode::Silent);
    }

    /// Stops forwarding for `duration`.
    pub async fn silence_for(&self, duration: Duration, after: AfterSilence) {
        self.silence();
        sleep(duration).await;
        self.mode.send_replace(match after {
            AfterSilence::Resumed => Mode::Forwarding,
            AfterSilence::HalfOpen => Mode::ForwardingNew,
        });
    }

    /// Closes all connections, and new ones for `duration`.
    pub async fn close_for(&self, duration: Duration) {
        self.mode.send_replace(Mode::Closing);
        sleep(duration).await;
        self.mode.send_replace(Mode::Forwarding);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

struct Connection {
    client: TcpStream,
    server: TcpStream,
    mode: watch::Receiver<Mode>,
    shared: Arc<Shared>,
}

impl Connection {
    async fn forward(mut self) {
        let (mut request, mut response) = (vec![0; BUFFER_SIZE], vec![0; BUFFER_SIZE]);
        let (mut awaits_response, mut round_trips) = (false, 0);
        loop {
            let mode = *self.mode.borrow_and_update();
            if mode == Mode::Closing || (mode == Mode::Silent && !self.outlasts_silence().await) {
                return;
            }
            tokio::select! {
                changed = self.mode.changed() => if changed.is_err() { return },
                read = self.client.read(&mut request) => {
                    let Ok(length @ 1..) = read else { return };
                    if !std::mem::replace(&mut awaits_response, true) {
                        round_trips += 1;
                        self.shared.round_trips.fetch_max(round_trips, Ordering::SeqCst);
                    }
                    if !self.send(&request[..length], &mut response).await {
                        return;
                    }
                }
                read = self.server.read(&mut response) => {
                    let Ok(length @ 1..) = read else { return };
                    awaits_response = false;
                    if self.client.write_all(&response[..length]).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for the silence to end. A half-open connection stays open until the proxy is dropped.
    async fn outlasts_silence(&mut self) -> bool {
        let after = self.mode.wait_for(|mode| *mode != Mode::Silent).await.map(|mode| *mode);
        if matches!(after, Ok(Mode::Forwarding)) {
            return true;
        }
        while self.mode.changed().await.is_ok() {}
        false
    }

    /// Forwards the client's request. Returns `false` if the connection is cut.
    async fn send(&mut self, request: &[u8], buffer: &mut [u8]) -> bool {
        let armed = self.shared.armed().take_if(|armed| armed.cut.matches(request));
        let Some(Armed { cut, done }) = armed else {
            return self.server.write_all(request).await.is_ok();
        };
        match cut {
            Cut::Before(_) => {}
            Cut::After(_) => {
                // A response proves that the server executed the request.
                let sent = self.server.write_all(request).await.is_ok();
                if !sent || !matches!(self.server.read(buffer).await, Ok(1..)) {
                    return false;
                }
            }
            Cut::Silent(_) => {
                self.shared.silenced.notify_one();
                // Until the client disconnects.
                while matches!(self.client.read(buffer).await, Ok(1..)) {}
            }
        }
        if let Some(done) = done {
            let _timed_out = done.send(());
        }
        false
    }
}
