//! Issues the tokens that Service Bus accepts.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::BoxFuture;
use handstamp_core::error::{BoxError, report};
use handstamp_core::source::SourceError;
use hmac::{Hmac, KeyInit, Mac};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::Sha256;

const SIGNATURE_LIFETIME: Duration = Duration::from_hours(1);
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub(crate) type TokenProvider =
    Arc<dyn Fn() -> BoxFuture<'static, Result<(String, SystemTime), BoxError>> + Send + Sync>;

#[derive(Clone)]
pub(crate) enum Credential {
    /// A shared access policy, with which the source signs its own tokens.
    Key { name: String, key: String },
    /// A token that was signed in advance, and cannot be renewed.
    Signature(String),
    /// Microsoft Entra ID.
    Provider(TokenProvider),
}

pub(crate) struct Token {
    pub secret: String,
    /// `None` if the token cannot be renewed.
    pub expires_at: Option<SystemTime>,
    pub is_bearer: bool,
}

impl Credential {
    /// Returns a token for the resource with the URI `audience`.
    pub async fn token(&self, audience: &str) -> Result<Token, SourceError> {
        match self {
            Self::Key { name, key } => {
                let expires_at = SystemTime::now() + SIGNATURE_LIFETIME;
                let secret = sign(name, key, audience, expires_at);
                Ok(Token { secret, expires_at: Some(expires_at), is_bearer: false })
            }
            Self::Signature(secret) => {
                Ok(Token { secret: secret.clone(), expires_at: None, is_bearer: false })
            }
            Self::Provider(provider) => match provider().await {
                Ok((secret, expires_at)) => {
                    Ok(Token { secret, expires_at: Some(expires_at), is_bearer: true })
                }
                Err(error) => {
                    Err(SourceError::unavailable(format!("the token provider failed: {}", report(&*error))))
                }
            },
        }
    }
}

fn sign(name: &str, key: &str, audience: &str, expires_at: SystemTime) -> String {
    let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let expiry = expires_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let resource = encode(audience);
    // The key looks like Base64, but its text is the HMAC key.
    let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC accepts a key of any length");
    mac.update(format!("{resource}\n{expiry}").as_bytes());
    let signature = encode(&BASE64_STANDARD.encode(mac.finalize().into_bytes()));
    format!("SharedAccessSignature sr={resource}&sig={signature}&se={expiry}&skn={}", encode(name))
}
