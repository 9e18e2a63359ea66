//! The servers' addresses and the credentials for them.

use std::fmt;
use std::path::PathBuf;

use async_nats::ServerAddr;
use handstamp_core::source::SourceError;
use percent_encoding::percent_decode_str;

use crate::login::Login;
use crate::tls::Tls;

/// How to connect to NATS. A URL converts into an endpoint without further options.
///
/// Files are read for each connection, so rotated credentials need no restart.
#[derive(Clone)]
pub struct NatsEndpoint {
    urls: String,
    credentials_file: Option<PathBuf>,
    nkey: Option<String>,
    tls: Tls,
    pub(crate) inbox_prefix: Option<String>,
    domain: Option<String>,
}

impl NatsEndpoint {
    /// Creates an endpoint from `nats://user:password@host:port` or `nats://token@host:port`, or `tls://…` to require
    /// TLS. Separate a cluster's URLs with commas. The first credentials apply to all of them.
    pub fn new(urls: impl Into<String>) -> Self {
        Self {
            urls: urls.into(),
            credentials_file: None,
            nkey: None,
            tls: Tls::default(),
            inbox_prefix: None,
            domain: None,
        }
    }

    /// Authenticates with the user JWT and seed in a `.creds` file.
    #[must_use]
    pub fn credentials_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.credentials_file = Some(path.into());
        self
    }

    /// Authenticates with the seed of a user's key pair, which starts with `SU`.
    #[must_use]
    pub fn nkey(mut self, seed: impl Into<String>) -> Self {
        self.nkey = Some(seed.into());
        self
    }

    /// Requires TLS, and trusts the PEM certificates in this file instead of the system's.
    #[must_use]
    pub fn ca_certificate_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.ca_file = Some(path.into());
        self
    }

    /// Requires TLS, and presents the PEM certificate and key in these files.
    #[must_use]
    pub fn client_certificate_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.tls.client_files = Some((certificate.into(), key.into()));
        self
    }

    /// Starts TLS before the server's greeting, for a server with `handshake_first`.
    #[must_use]
    pub fn tls_first(mut self) -> Self {
        self.tls.is_first = true;
        self
    }

    /// Receives replies under this prefix instead of `_INBOX`.
    #[must_use]
    pub fn inbox_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.inbox_prefix = Some(prefix.into());
        self
    }

    /// Reads streams of this JetStream domain, such as a hub's from a leaf node.
    #[must_use]
    pub fn domain(mut self, name: impl Into<String>) -> Self {
        self.domain = Some(name.into());
        self
    }

    pub(crate) fn api_prefix(&self) -> String {
        self.domain.as_ref().map_or_else(|| "$JS.API".to_owned(), |domain| format!("$JS.{domain}.API"))
    }

    /// Returns the addresses without their credentials, and how to connect to each.
    pub(crate) async fn resolve(&self) -> Result<(Vec<ServerAddr>, Login, Tls), SourceError> {
        let parse = |url: &str| url.trim().parse().ok().filter(|url: &ServerAddr| !url.is_websocket());
        let addresses =
            self.urls.split(',').map(parse).collect::<Option<Vec<_>>>().ok_or_else(invalid_url)?;
        let mut login = Login::default();
        let decode = |text: &str| Some(percent_decode_str(text).decode_utf8_lossy().into_owned());
        match addresses.iter().find_map(|address| Some((address.username()?, address.password()))) {
            Some((user, Some(password))) => (login.user, login.password) = (decode(user), decode(password)),
            Some((token, None)) => login.token = decode(token),
            None => {}
        }
        if let Some(seed) = &self.nkey {
            login.set_seed(seed)?;
        }
        if let Some(path) = &self.credentials_file {
            login.read_file(path).await?;
        }
        let mut tls = self.tls.clone();
        tls.is_required = tls.is_first
            || tls.ca_file.is_some()
            || tls.client_files.is_some()
            || addresses.iter().any(ServerAddr::tls_required);
        let addresses = addresses.into_iter().map(without_credentials).collect::<Option<Vec<_>>>();
        Ok((addresses.ok_or_else(invalid_url)?, login, tls))
    }
}

fn without_credentials(address: ServerAddr) -> Option<ServerAddr> {
    let mut url = address.into_inner();
    // Both fail if the URL has no host.
    url.set_password(None).ok()?;
    url.set_username("").ok()?;
    ServerAddr::from_url(url).ok()
}

/// Omits the parser's error, which may quote part of a password.
fn invalid_url() -> SourceError {
    SourceError::Misconfigured(
        "invalid NATS URL; write nats://user:password@host:port or tls://…, and percent-encode each part"
            .into(),
    )
}

impl From<&str> for NatsEndpoint {
    fn from(urls: &str) -> Self {
        Self::new(urls)
    }
}

impl From<String> for NatsEndpoint {
    fn from(urls: String) -> Self {
        Self::new(urls)
    }
}

impl fmt::Debug for NatsEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsEndpoint").field("domain", &self.domain).finish_non_exhaustive()
    }
}
