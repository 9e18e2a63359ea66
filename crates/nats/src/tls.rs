//! TLS settings, for the client and for the pull socket.

use std::path::PathBuf;
use std::sync::Arc;

use async_nats::ConnectOptions;
use handstamp_core::error::BoxError;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

#[derive(Clone, Default)]
pub(crate) struct Tls {
    pub is_required: bool,
    /// Whether the handshake precedes the server's greeting.
    pub is_first: bool,
    pub ca_file: Option<PathBuf>,
    pub client_files: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    pub fn apply(&self, mut options: ConnectOptions) -> ConnectOptions {
        if let Some(path) = &self.ca_file {
            options = options.add_root_certificates(path.clone());
        }
        if let Some((certificate, key)) = &self.client_files {
            options = options.add_client_certificate(certificate.clone(), key.clone());
        }
        if self.is_first {
            options = options.tls_first();
        }
        options.require_tls(self.is_required)
    }

    pub async fn secure(&self, host: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>, BoxError> {
        let settings = self.clone();
        let config = tokio::task::spawn_blocking(move || settings.load()).await??;
        let name = ServerName::try_from(host.to_owned())?;
        Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
    }

    fn load(&self) -> Result<ClientConfig, BoxError> {
        let read = |path| CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca_file {
            Some(path) => read(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let provider = CryptoProvider::get_default().ok_or("no crypto provider is installed")?;
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(match &self.client_files {
            Some((certificate, key)) => {
                builder.with_client_auth_cert(read(certificate)?, PrivateKeyDer::from_pem_file(key)?)?
            }
            None => builder.with_no_client_auth(),
        })
    }
}
