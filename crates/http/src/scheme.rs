//! The header formats of the built-in HMAC-SHA256 signatures.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use sha2::{Digest as _, Sha256};

use crate::VerifyError;
use handstamp_ops::metrics::Verification;

const STRIPE: &str = "Stripe-Signature";
const SHOPIFY: &str = "X-Shopify-Hmac-Sha256";
const GITHUB: &str = "X-Hub-Signature-256";
const WEBHOOK_SIGNATURE: &str = "webhook-signature";
const WEBHOOK_TIMESTAMP: &str = "webhook-timestamp";
const SVIX_SIGNATURE: &str = "svix-signature";
pub(crate) const WEBHOOK_ID: &str = "webhook-id";
pub(crate) const SVIX_ID: &str = "svix-id";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// <https://docs.stripe.com/webhooks#verify-manually>
    Stripe,
    /// <https://shopify.dev/docs/apps/build/webhooks/verify-deliveries>
    Shopify,
    /// <https://docs.github.com/en/webhooks/using-webhooks/validating-webhook-deliveries>
    GitHub,
    /// <https://www.standardwebhooks.com>
    StandardWebhooks,
}

/// The reason why a signing secret cannot verify any request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSecret {
    /// The secret is empty or contains only whitespace.
    #[error("a webhook signing secret is empty; check the variable or file that provides it")]
    Empty,
    /// A Standard Webhooks secret is not base64.
    #[error("a webhook signing secret is not base64; copy the whole `whsec_…` value from the sender")]
    NotBase64,
}

/// A request's parsed signature headers.
#[derive(Default)]
pub(crate) struct SignatureHeaders {
    /// The text that the sender signed before the body.
    pub(crate) prefix: String,
    /// The signed timestamp, in Unix seconds.
    pub(crate) timestamp: Option<u64>,
    /// One signature for each of the sender's secrets.
    pub(crate) signatures: Vec<Vec<u8>>,
}

impl Scheme {
    /// Returns the headers in which the sender describes an event. A name that ends with `-` is a prefix.
    pub(crate) fn event_headers(self) -> &'static [&'static str] {
        match self {
            Self::Stripe => &[],
            Self::Shopify => &[
                "x-shopify-topic",
                "x-shopify-shop-domain",
                "x-shopify-api-version",
                "x-shopify-webhook-id",
                "x-shopify-event-id",
                "x-shopify-triggered-at",
            ],
            Self::GitHub => &["x-github-"],
            Self::StandardWebhooks => &[WEBHOOK_ID, WEBHOOK_TIMESTAMP, SVIX_ID, "svix-timestamp"],
        }
    }

    /// Returns the HMAC keys that a configured secret can stand for.
    pub(crate) fn keys(self, secret: &[u8]) -> Result<Vec<Vec<u8>>, InvalidSecret> {
        let trimmed = secret.trim_ascii();
        let mut keys = if self == Self::StandardWebhooks {
            let mut encoded = trimmed.trim_prefix(b"whsec_");
            while let [rest @ .., b'='] = encoded {
                encoded = rest;
            }
            vec![STANDARD_NO_PAD.decode(encoded).map_err(|_| InvalidSecret::NotBase64)?]
        } else {
            // A secret from a file often ends in a newline, which the sender's copy may or may not have.
            vec![trimmed.to_vec(), secret.to_vec()]
        };
        keys.dedup();
        // Anyone can sign with an empty key.
        if keys.iter().any(Vec::is_empty) { Err(InvalidSecret::Empty) } else { Ok(keys) }
    }

    /// Returns the headers that a sender adds at `now`, in Unix seconds. `mac` signs a prefix followed by the body.
    pub(crate) fn sign(
        self,
        body: &[u8],
        now: u64,
        mac: impl Fn(&str) -> Vec<u8>,
    ) -> Vec<(&'static str, String)> {
        match self {
            Self::Stripe => vec![(STRIPE, format!("t={now},v1={}", hex::encode(mac(&format!("{now}.")))))],
            Self::Shopify => vec![(SHOPIFY, STANDARD.encode(mac("")))],
            Self::GitHub => vec![(GITHUB, format!("sha256={}", hex::encode(mac(""))))],
            Self::StandardWebhooks => {
                let id = format!("msg_{}", hex::encode(Sha256::digest(body)));
                let signature = format!("v1,{}", STANDARD.encode(mac(&format!("{id}.{now}."))));
                vec![(WEBHOOK_ID, id), (WEBHOOK_TIMESTAMP, now.to_string()), (WEBHOOK_SIGNATURE, signature)]
            }
        }
    }

    pub(crate) fn parse(self, headers: &HeaderMap) -> Result<SignatureHeaders, VerifyError> {
        let signature = match self {
            Self::Stripe => return stripe(text(headers, STRIPE)?).ok_or_else(|| malformed(STRIPE)),
            Self::StandardWebhooks => return standard_webhooks(headers),
            Self::Shopify => STANDARD.decode(text(headers, SHOPIFY)?).map_err(|_| malformed(SHOPIFY))?,
            Self::GitHub => {
                let digits = text(headers, GITHUB)?.strip_prefix("sha256=");
                digits.and_then(|digits| hex::decode(digits).ok()).ok_or_else(|| malformed(GITHUB))?
            }
        };
        Ok(SignatureHeaders { signatures: vec![signature], ..SignatureHeaders::default() })
    }
}

/// Parses `t=1700000000,v1=…,v1=…`.
fn stripe(header: &str) -> Option<SignatureHeaders> {
    let values = |prefix| header.split(',').filter_map(move |part| part.trim().strip_prefix(prefix));
    let timestamp = values("t=").next()?;
    // Ignore other versions, which are for test events and are weaker.
    let signatures = values("v1=").filter_map(|digits| hex::decode(digits).ok()).collect();
    Some(SignatureHeaders {
        prefix: format!("{timestamp}."),
        timestamp: Some(timestamp.parse().ok()?),
        signatures,
    })
}

/// Parses the id, the timestamp and the list `v1,… v1,…`.
fn standard_webhooks(headers: &HeaderMap) -> Result<SignatureHeaders, VerifyError> {
    let (id_header, timestamp_header, signature_header) = if headers.contains_key(SVIX_SIGNATURE) {
        (SVIX_ID, "svix-timestamp", SVIX_SIGNATURE)
    } else {
        (WEBHOOK_ID, WEBHOOK_TIMESTAMP, WEBHOOK_SIGNATURE)
    };
    let list = text(headers, signature_header)?;
    let (id, timestamp) = (text(headers, id_header)?, text(headers, timestamp_header)?);
    // A handler may take its key from either header, so neither may hold an unsigned id.
    if [WEBHOOK_ID, SVIX_ID].into_iter().flat_map(|name| headers.get_all(name)).any(|other| other != id) {
        return Err(VerifyError::invalid("the request has conflicting `webhook-id` or `svix-id` headers"));
    }
    let signatures = list.split(' ').filter_map(|item| STANDARD.decode(item.strip_prefix("v1,")?).ok());
    Ok(SignatureHeaders {
        prefix: format!("{id}.{timestamp}."),
        timestamp: Some(timestamp.parse().map_err(|_| malformed(timestamp_header))?),
        signatures: signatures.collect(),
    })
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, VerifyError> {
    let missing = || VerifyError::new(Verification::Missing, format!("the `{name}` header is missing"));
    headers.get(name).ok_or_else(missing)?.to_str().map_err(|_| malformed(name))
}

fn malformed(name: &str) -> VerifyError {
    VerifyError::invalid(format!("the `{name}` header is malformed"))
}
