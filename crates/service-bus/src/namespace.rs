//! A namespace's address and credential. Errors never quote a connection string, because it contains a secret.

use handstamp_core::source::SourceError;
use reqwest::Url;

use crate::credential::{Credential, TokenProvider};

const AMQP_PORT: u16 = 5672;
const AMQPS_PORT: u16 = 5671;

#[derive(Clone)]
pub(crate) struct Namespace {
    pub host: String,
    pub port: u16,
    /// Whether to connect without TLS.
    pub is_emulator: bool,
    pub credential: Credential,
}

impl Namespace {
    /// Parses a connection string, and checks that it covers the queue or topic `entity`.
    pub fn from_connection_string(text: &str, entity: &str) -> Result<Self, SourceError> {
        let field = |name: &str| {
            let mut fields = text.split(';').filter_map(|field| field.split_once('='));
            let (_, value) = fields.find(|(other, _)| other.trim().eq_ignore_ascii_case(name))?;
            Some(value.trim()).filter(|value| !value.is_empty())
        };
        let invalid = |reason: &str| {
            SourceError::Misconfigured(format!(
                "the connection string {reason}; copy it from a shared access policy in the Azure portal"
            ))
        };
        let endpoint = field("Endpoint").ok_or_else(|| invalid("has no `Endpoint`"))?;
        let credential = match (
            field("SharedAccessKeyName"),
            field("SharedAccessKey"),
            field("SharedAccessSignature"),
        ) {
            (Some(name), Some(key), None) => Credential::Key { name: name.into(), key: key.into() },
            (None, None, Some(signature)) => Credential::Signature(signature.into()),
            _ => {
                return Err(invalid(
                    "needs either `SharedAccessKeyName` and `SharedAccessKey`, or `SharedAccessSignature`",
                ));
            }
        };
        // A signature for one subscription names its whole path.
        let covers = |path: &str| {
            let (path, entity) = (path.to_lowercase(), entity.to_lowercase());
            path == entity || path.starts_with(&format!("{entity}/subscriptions/"))
        };
        if field("EntityPath").is_some_and(|path| !covers(path)) {
            return Err(invalid(&format!("has an `EntityPath` other than `{entity}`")));
        }
        let is_emulator =
            field("UseDevelopmentEmulator").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        Self::new(endpoint, is_emulator, credential).ok_or_else(|| invalid("has an invalid `Endpoint`"))
    }

    pub fn from_host(host: &str, provider: TokenProvider) -> Result<Self, SourceError> {
        Self::new(host, false, Credential::Provider(provider)).ok_or_else(|| {
            SourceError::Misconfigured("invalid namespace; write NAME.servicebus.windows.net".into())
        })
    }

    fn new(endpoint: &str, is_emulator: bool, credential: Credential) -> Option<Self> {
        let url = if endpoint.contains("://") { endpoint.to_owned() } else { format!("sb://{endpoint}") };
        let url = Url::parse(&url).ok().filter(|url| url.path().len() <= 1 && url.username().is_empty())?;
        let host = url.host_str().filter(|host| !host.is_empty() && !host.contains([';', '=']))?;
        let port = url.port().unwrap_or(if is_emulator { AMQP_PORT } else { AMQPS_PORT });
        Some(Self { host: host.to_lowercase(), port, is_emulator, credential })
    }

    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}
