use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::ConnectOptions;
use sqlx::postgres::PgConnectOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

const COMMIT: &[u8] = b"COMMIT\0";

/// A TCP proxy between workers and a server. It can stop forwarding, close connections, or disconnect at a COMMIT.
#[derive(Debug)]
pub struct Link {
    port: u16,
    target: watch::Sender<Option<(String, u16)>>,
    flow: watch::Sender<Flow>,
    armed: Arc<Mutex<Option<Armed>>>,
    accepting: JoinHandle<()>,
}

/// Where the link is cut, once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Drops the COMMIT, so the transaction rolls back.
    BeforeCommit,
    /// Forwards the COMMIT and drops its response, so the transaction commits.
    BehindCommit,
}

#[derive(Debug)]
struct Armed {
    cut: Cut,
    /// Signalled after the cut.
    done: oneshot::Sender<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    Passing,
    /// Forwards nothing, and keeps every connection open.
    Silent,
    /// Forwards new connections. The silenced ones stay half-open.
    PassingAnew,
    /// Closes every connection, including new ones.
    Closing,
}

/// What happens to existing connections after a silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Old {
    /// They continue.
    Resumed,
    /// They stay open and silent indefinitely.
    HalfOpen,
}

struct Pair {
    client: TcpStream,
    server: TcpStream,
    flow: watch::Receiver<Flow>,
    armed: Arc<Mutex<Option<Armed>>>,
}

impl Link {
    /// Creates a link to the server in these options.
    pub async fn to(server: &PgConnectOptions) -> anyhow::Result<Self> {
        let link = Self::listen().await?;
        link.redirect(server);
        Ok(link)
    }

    /// Creates a link for a server that must know the link's port before it starts. Until it is redirected, the link
    /// closes every connection.
    pub async fn listen() -> anyhow::Result<Self> {
        let (target, current) = watch::channel(None::<(String, u16)>);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let (flow, watched) = watch::channel(Flow::Passing);
        let armed = Arc::default();
        let shared = Arc::clone(&armed);
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Some(target) = current.borrow().clone() else { continue };
                // The server may be down.
                let Ok(server) = TcpStream::connect(&target).await else { continue };
                // Nagle's algorithm would delay requests that span several reads.
                let _closed = client.set_nodelay(true).and(server.set_nodelay(true));
                let pair = Pair { client, server, flow: watched.clone(), armed: Arc::clone(&shared) };
                tokio::spawn(pair.pass());
            }
        });
        Ok(Self { port, target, flow, armed, accepting })
    }

    /// Returns the URL of a database through this link.
    pub fn url(&self, options: PgConnectOptions) -> String {
        options.host("127.0.0.1").port(self.port).to_url_lossy().into()
    }

    /// The loopback port that the link listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sends new connections to another server.
    pub fn redirect(&self, server: &PgConnectOptions) {
        self.redirect_to(server.get_host(), server.get_port());
    }

    /// Sends new connections to this address.
    pub fn redirect_to(&self, host: &str, port: u16) {
        self.target.send_replace(Some((host.to_owned(), port)));
    }

    /// Stops forwarding and leaves the connections open.
    pub fn silence(&self) {
        self.flow.send_replace(Flow::Silent);
    }

    /// Cuts the connection that sends the next COMMIT. Returns `false` on timeout.
    pub async fn cut(&self, cut: Cut, within: Duration) -> bool {
        let (done, cut_off) = oneshot::channel();
        *lock(&self.armed) = Some(Armed { cut, done });
        let was_cut = timeout(within, cut_off).await.is_ok_and(|told| told.is_ok());
        *lock(&self.armed) = None;
        was_cut
    }

    /// Stops forwarding for `span`.
    pub async fn be_silent(&self, span: Duration, old: Old) {
        self.silence();
        tokio::time::sleep(span).await;
        self.flow.send_replace(match old {
            Old::Resumed => Flow::Passing,
            Old::HalfOpen => Flow::PassingAnew,
        });
    }

    /// Closes all connections, and new ones for `span`.
    pub async fn be_closed(&self, span: Duration) {
        self.flow.send_replace(Flow::Closing);
        tokio::time::sleep(span).await;
        self.flow.send_replace(Flow::Passing);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Pair {
    async fn pass(mut self) {
        let (mut asked, mut answered) = (vec![0; 65_536], vec![0; 65_536]);
        loop {
            let flow = *self.flow.borrow_and_update();
            if flow == Flow::Closing || (flow == Flow::Silent && !self.outlasts_silence().await) {
                return;
            }
            tokio::select! {
                changed = self.flow.changed() => if changed.is_err() { return },
                read = self.client.read(&mut asked) => {
                    let Ok(length @ 1..) = read else { return };
                    if !self.ask(&asked[..length], &mut answered).await {
                        return;
                    }
                }
                read = self.server.read(&mut answered) => {
                    let Ok(length @ 1..) = read else { return };
                    if self.client.write_all(&answered[..length]).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for the silence to end. A half-open connection stays open until the link is dropped.
    async fn outlasts_silence(&mut self) -> bool {
        let after = self.flow.wait_for(|flow| *flow != Flow::Silent).await.map(|flow| *flow);
        if matches!(after, Ok(Flow::Passing)) {
            return true;
        }
        while self.flow.changed().await.is_ok() {}
        false
    }

    /// Forwards the client's request. Returns `false` if the connection is cut.
    async fn ask(&mut self, asked: &[u8], answered: &mut [u8]) -> bool {
        let armed = if asked.ends_with(COMMIT) { lock(&self.armed).take() } else { None };
        let Some(Armed { cut, done }) = armed else {
            return self.server.write_all(asked).await.is_ok();
        };
        if cut == Cut::BehindCommit {
            // A response proves that the server executed the COMMIT.
            let sent = self.server.write_all(asked).await.is_ok();
            if !sent || !matches!(self.server.read(answered).await, Ok(1..)) {
                return false;
            }
        }
        let _nobody_waits = done.send(());
        false
    }
}

fn lock(armed: &Mutex<Option<Armed>>) -> MutexGuard<'_, Option<Armed>> {
    armed.lock().unwrap_or_else(PoisonError::into_inner)
}
