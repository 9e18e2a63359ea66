//! The servers' addresses and the credentials for them.

use std::fmt;
use std::path::PathBuf;

use async_nats::{ConnectOptions, ServerAddr};
use handstamp_core::source::SourceError;
use percent_encoding::percent_decode_str;

/// How to connect to NATS. A URL converts into an endpoint without further options.
///
/// Files are read for each connection, so rotated credentials need no restart.
#[derive(Clone)]
pub struct NatsEndpoint {
    urls: String,
    credentials_file: Option<PathBuf>,
    nkey: Option<String>,
    ca_file: Option<PathBuf>,
    client_files: Option<(PathBuf, PathBuf)>,
    is_tls_first: bool,
    inbox_prefix: Option<String>,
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
            ca_file: None,
            client_files: None,
            is_tls_first: false,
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
        self.ca_file = Some(path.into());
        self
    }

    /// Requires TLS, and presents the PEM certificate and key in these files.
    #[must_use]
    pub fn client_certificate_files(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.client_files = Some((certificate.into(), key.into()));
        self
    }

    /// Starts TLS before the server's greeting, for a server with `handshake_first`.
    #[must_use]
    pub fn tls_first(mut self) -> Self {
        self.is_tls_first = true;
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

    /// Returns the addresses without their credentials, and the client's options.
    pub(crate) async fn resolve(&self) -> Result<(Vec<ServerAddr>, ConnectOptions), SourceError> {
        let addresses: Result<Vec<ServerAddr>, _> =
            self.urls.split(',').map(|url| url.trim().parse()).collect();
        let addresses = addresses.map_err(|_| invalid_url())?;
        let mut options = ConnectOptions::new();
        // The client ignores credentials in a URL.
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        match addresses.iter().find_map(|address| Some((address.username()?, address.password()))) {
            Some((user, Some(password))) => {
                options = options.user_and_password(decode(user), decode(password))
            }
            Some((token, None)) => options = options.token(decode(token)),
            None => {}
        }
        if let Some(path) = &self.credentials_file {
            options = options.credentials_file(path).await.map_err(|error| {
                SourceError::Misconfigured(format!(
                    "cannot read NATS credentials from {}: {}; name a `.creds` file with a user JWT and seed",
                    path.display(),
                    error.kind()
                ))
            })?;
        }
        if let Some(seed) = &self.nkey {
            options = options.nkey(seed.clone());
        }
        if let Some(path) = &self.ca_file {
            options = options.add_root_certificates(path.clone()).require_tls(true);
        }
        if let Some((certificate, key)) = &self.client_files {
            options = options.add_client_certificate(certificate.clone(), key.clone()).require_tls(true);
        }
        if self.is_tls_first {
            options = options.tls_first();
        }
        if let Some(prefix) = &self.inbox_prefix {
            options = options.custom_inbox_prefix(prefix);
        }
        let addresses = addresses.into_iter().map(without_credentials).collect::<Option<Vec<_>>>();
        Ok((addresses.ok_or_else(invalid_url)?, options))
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
