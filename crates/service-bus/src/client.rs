//! An authorized AMQP connection for one queue or subscription.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::primitives::Value;
use fe2o3_amqp::{Connection, Session};
use handstamp_core::error::{BoxError, report};
use handstamp_core::source::SourceError;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::frames::FrameObserver;
use crate::namespace::Namespace;
use crate::node::Node;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The connection fails after this long without a frame, which makes the broker send heartbeats.
const IDLE_TIMEOUT_MS: u32 = 60_000;
const MIN_REFRESH_DELAY: Duration = Duration::from_secs(1);
const MAX_REFRESH_DELAY: Duration = Duration::from_mins(20);

pub struct Client {
    connection: Arc<Mutex<ConnectionHandle<()>>>,
    namespace: Namespace,
    /// The path of the queue or subscription.
    pub(crate) path: String,
    cbs: Node,
    pub(crate) management: Node,
    pub(crate) frames: FrameObserver,
}

/// Returns a name for a link, container or request.
pub(crate) fn unique_name() -> String {
    format!("handstamp-{}", uuid::Uuid::now_v7().simple())
}

pub(crate) fn install_crypto_provider() {
    #[allow(
        deprecated,
        reason = "ring builds much faster than aws-lc, which an application can install first"
    )]
    let _already_chosen = rustls::crypto::ring::default_provider().install_default();
}

impl Client {
    /// Connects without authorizing.
    pub(crate) async fn connect(
        namespace: Namespace,
        path: String,
        ca: Option<&str>,
    ) -> Result<Self, SourceError> {
        let tls = if namespace.is_emulator { None } else { Some(tls_connector(ca)?) };
        let connection = timeout(CONNECT_TIMEOUT, dial(&namespace, tls)).await;
        let (connection, frames) =
            connection.unwrap_or_else(|_| Err("timed out".into())).map_err(|error| {
                SourceError::unavailable(format!(
                    "cannot connect to {}: {}",
                    namespace.address(),
                    report(&*error)
                ))
            })?;
        let (cbs, management) = (Node::new("$cbs".into()), Node::new(format!("{path}/$management")));
        Ok(Self { connection: Arc::new(Mutex::new(connection)), namespace, path, cbs, management, frames })
    }

    /// Begins an AMQP session, which is unrelated to a Service Bus session. Cancelling this fails the connection.
    pub fn begin(&self) -> impl Future<Output = Result<SessionHandle<()>, SourceError>> + Send + use<> {
        let connection = Arc::clone(&self.connection);
        async move {
            let mut connection = connection.lock().await;
            Session::begin(&mut connection).await.map_err(SourceError::unavailable)
        }
    }

    /// Presents a token. Returns when it expires, if it can be renewed.
    pub(crate) async fn authorize(&self) -> Result<Option<SystemTime>, SourceError> {
        let audience = format!("sb://{}/{}", self.namespace.host, self.path);
        let token = self.namespace.credential.token(&audience).await?;
        let kind = if token.is_bearer { "jwt" } else { "servicebus.windows.net:sastoken" };
        let properties = [("operation", "put-token"), ("type", kind), ("name", audience.as_str())];
        self.cbs.request(self, &properties, Value::String(token.secret)).await?.into_body()?;
        Ok(token.expires_at)
    }

    /// Replaces the token halfway to its expiry, because Service Bus detaches the links of an expired one.
    pub(crate) async fn refresh_token(&self, mut expires_at: SystemTime) {
        loop {
            let remaining = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
            sleep((remaining / 2).clamp(MIN_REFRESH_DELAY, MAX_REFRESH_DELAY)).await;
            let renewed = timeout(CONNECT_TIMEOUT, self.authorize()).await;
            match renewed.unwrap_or_else(|_| Err(SourceError::unavailable("timed out"))) {
                Ok(renewed) => expires_at = renewed.unwrap_or(expires_at),
                Err(error) => tracing::warn!(%error, "failed to renew the Service Bus token; retrying"),
            }
        }
    }

    pub async fn close(&self) {
        let _already_broken = self.connection.lock().await.close().await;
    }
}

fn tls_connector(ca: Option<&str>) -> Result<TlsConnector, SourceError> {
    install_crypto_provider();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(ca) = ca {
        let (added, _) =
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca.as_bytes()).flatten());
        if added == 0 {
            return Err(SourceError::Misconfigured(
                "`ca_certificate` contains no certificate; pass PEM text, not a path".into(),
            ));
        }
    }
    #[allow(deprecated, reason = "this uses the provider that the application installed")]
    let builder = ClientConfig::builder();
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into())
}

async fn dial(
    namespace: &Namespace,
    tls: Option<TlsConnector>,
) -> Result<(ConnectionHandle<()>, FrameObserver), BoxError> {
    let socket = TcpStream::connect(namespace.address()).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return open(&namespace.host, socket).await };
    let name = ServerName::try_from(namespace.host.clone())?;
    let stream = tls.connect(name, socket).await?;
    open(&namespace.host, stream).await
}

async fn open<S>(host: &str, stream: S) -> Result<(ConnectionHandle<()>, FrameObserver), BoxError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let builder = Connection::builder()
        .container_id(unique_name())
        // Service Bus expects TLS before any AMQP header, so the client must not negotiate it.
        .scheme("amqp")
        .hostname(host)
        .idle_time_out(IDLE_TIMEOUT_MS)
        .sasl_profile(SaslProfile::Anonymous);
    let (frames, stream) = FrameObserver::new(stream);
    Ok((builder.open_with_stream(stream).await?, frames))
}
