use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::{HeaderMap, HeaderName};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The default tolerance for a signature's timestamp, which matches Stripe's libraries.
const TOLERANCE: Duration = Duration::from_mins(5);

/// Verifies a webhook's HMAC-SHA256 signature with a secret shared with the sender.
///
/// Without verification, anyone who finds the URL could forge events. Signatures are compared in constant time.
#[derive(Clone)]
pub struct Signature {
    scheme: Scheme,
    secrets: Vec<Vec<u8>>,
    tolerance: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheme {
    /// <https://docs.stripe.com/webhooks#verify-manually>
    Stripe,
    /// <https://shopify.dev/docs/apps/build/webhooks/verify-deliveries>
    Shopify,
    /// <https://docs.github.com/en/webhooks/using-webhooks/validating-webhook-deliveries>
    GitHub,
}

/// Why a request failed signature verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsigned {
    #[error("the header `{0}` is missing")]
    Missing(&'static str),
    #[error("the header `{0}` is no signature")]
    Malformed(&'static str),
    #[error("the signature is of another body, or made with another secret")]
    Wrong,
    #[error("the signature was made too long ago, or by a clock that is ahead")]
    Expired,
}

impl Signature {
    /// Verifies Stripe webhooks with the endpoint's signing secret, including its `whsec_` prefix.
    #[must_use]
    pub fn stripe(secret: impl Into<Vec<u8>>) -> Self {
        Self::of(Scheme::Stripe, secret)
    }

    /// Verifies Shopify webhooks with the app's client secret.
    #[must_use]
    pub fn shopify(secret: impl Into<Vec<u8>>) -> Self {
        Self::of(Scheme::Shopify, secret)
    }

    /// Verifies GitHub webhooks with the secret configured for the webhook.
    #[must_use]
    pub fn github(secret: impl Into<Vec<u8>>) -> Self {
        Self::of(Scheme::GitHub, secret)
    }

    fn of(scheme: Scheme, secret: impl Into<Vec<u8>>) -> Self {
        Self { scheme, secrets: vec![secret.into()], tolerance: TOLERANCE }
    }

    /// Accepts an additional secret, for use during secret rotation.
    #[must_use]
    pub fn or(mut self, secret: impl Into<Vec<u8>>) -> Self {
        self.secrets.push(secret.into());
        self
    }

    /// Sets how far a signature's timestamp may be from the current time. The default is 5 minutes. Only Stripe
    /// signatures have a timestamp.
    #[must_use]
    pub fn tolerance(mut self, tolerance: Duration) -> Self {
        self.tolerance = tolerance;
        self
    }

    /// Returns the name of the header that carries the signature.
    pub(super) fn header(&self) -> HeaderName {
        // Header names are case-insensitive, and `from_static` requires lowercase.
        HeaderName::from_static(match self.scheme {
            Scheme::Stripe => "stripe-signature",
            Scheme::Shopify => "x-shopify-hmac-sha256",
            Scheme::GitHub => "x-hub-signature-256",
        })
    }

    /// Verifies a request's signature.
    pub(super) fn verify(&self, headers: &HeaderMap, body: &[u8], now: SystemTime) -> Result<(), Unsigned> {
        let name = match self.scheme {
            Scheme::Stripe => "Stripe-Signature",
            Scheme::Shopify => "X-Shopify-Hmac-Sha256",
            Scheme::GitHub => "X-Hub-Signature-256",
        };
        let given = headers.get(self.header()).ok_or(Unsigned::Missing(name))?;
        let given = given.to_str().map_err(|_| Unsigned::Malformed(name))?;
        match self.scheme {
            Scheme::Stripe => {
                let Stamped { time, signatures } = Stamped::read(given).ok_or(Unsigned::Malformed(name))?;
                if !signatures.iter().any(|signature| self.made(&[time.as_bytes(), b".", body], signature)) {
                    return Err(Unsigned::Wrong);
                }
                // Check the time after the signature, so that unauthenticated callers learn nothing about our clock.
                let time = time.parse().map_err(|_| Unsigned::Malformed(name))?;
                let time = UNIX_EPOCH.checked_add(Duration::from_secs(time)).ok_or(Unsigned::Expired)?;
                let apart = now.duration_since(time).unwrap_or_else(|ahead| ahead.duration());
                if apart > self.tolerance { Err(Unsigned::Expired) } else { Ok(()) }
            }
            Scheme::Shopify => {
                self.verified(body, STANDARD.decode(given).ok().ok_or(Unsigned::Malformed(name))?)
            }
            Scheme::GitHub => {
                let signature = given.strip_prefix("sha256=").and_then(|digits| hex::decode(digits).ok());
                self.verified(body, signature.ok_or(Unsigned::Malformed(name))?)
            }
        }
    }

    #[expect(clippy::needless_pass_by_value, reason = "it was decoded for this")]
    fn verified(&self, body: &[u8], signature: Vec<u8>) -> Result<(), Unsigned> {
        if self.made(&[body], &signature) { Ok(()) } else { Err(Unsigned::Wrong) }
    }

    /// Returns whether `signature` is the HMAC of `parts` under any of the secrets.
    fn made(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        // Ignore empty secrets, such as those from unset variables: anyone could sign with one.
        self.secrets.iter().filter(|secret| !secret.is_empty()).any(|secret| {
            let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(secret) else { return false };
            for part in parts {
                mac.update(part);
            }
            mac.verify_slice(signature).is_ok()
        })
    }
}

/// A parsed `Stripe-Signature` header: `t=1700000000,v1=…`. During rotation it has one `v1` per secret.
struct Stamped<'a> {
    time: &'a str,
    signatures: Vec<Vec<u8>>,
}

impl<'a> Stamped<'a> {
    fn read(header: &'a str) -> Option<Self> {
        let parts = || header.split(',').filter_map(|part| part.trim().split_once('='));
        let (_, time) = parts().find(|(name, _)| *name == "t")?;
        // Ignore other versions, which are for test events and are weaker.
        let signatures =
            parts().filter(|(name, _)| *name == "v1").filter_map(|(_, digits)| hex::decode(digits).ok());
        Some(Self { time, signatures: signatures.collect() })
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signature").field("scheme", &self.scheme).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    const BODY: &[u8] = b"Hello, World!";

    fn verify(signature: &Signature, value: &str, body: &[u8], now: u64) -> Result<(), Unsigned> {
        let mut headers = HeaderMap::new();
        headers.insert(signature.header(), HeaderValue::from_str(value).expect("a value"));
        signature.verify(&headers, body, UNIX_EPOCH + Duration::from_secs(now))
    }

    /// The signatures come from `openssl dgst -sha256 -hmac SECRET`, except GitHub's, which is from its documentation.
    #[test]
    fn what_each_sender_signs_is_taken_and_nothing_else() {
        let github = Signature::github("It's a Secret to Everybody");
        let by_github = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        let shopify = Signature::shopify("hush");
        let by_shopify = "eWqogvoUoHfxGozoOur/6mK8fpong0+pPgXKo6qlu0Q=";
        let stripe = Signature::stripe("whsec_test");
        let by_stripe =
            "t=1700000000,v1=9b64b918f37ca5fb33099695075545cf7cfc0c5ce3cc3c477dd00e1d98be4a62,v0=00";
        for (signature, value) in [(&github, by_github), (&shopify, by_shopify), (&stripe, by_stripe)] {
            assert_eq!(verify(signature, value, BODY, 1_700_000_000), Ok(()), "{signature:?}");
            assert_eq!(verify(signature, value, b"Hello, World?", 1_700_000_000), Err(Unsigned::Wrong));
            let other = Signature { secrets: vec![b"another".to_vec()], ..signature.clone() };
            assert_eq!(verify(&other, value, BODY, 1_700_000_000), Err(Unsigned::Wrong), "{signature:?}");
            assert_eq!(verify(&other.or(signature.secrets[0].clone()), value, BODY, 1_700_000_000), Ok(()));
            let missing = signature.verify(&HeaderMap::new(), BODY, UNIX_EPOCH);
            assert!(matches!(missing, Err(Unsigned::Missing(_))), "{missing:?}");
        }
    }

    #[test]
    fn a_signature_of_stripe_holds_for_five_minutes_in_either_direction() {
        let stripe = Signature::stripe("whsec_test");
        let value = "t=1700000000,v1=9b64b918f37ca5fb33099695075545cf7cfc0c5ce3cc3c477dd00e1d98be4a62";
        for (now, expected) in [
            (1_699_999_699, Err(Unsigned::Expired)),
            (1_699_999_700, Ok(())),
            (1_700_000_300, Ok(())),
            (1_700_000_301, Err(Unsigned::Expired)),
        ] {
            assert_eq!(verify(&stripe, value, BODY, now), expected, "{now}");
        }
        let patient = stripe.tolerance(Duration::from_hours(1));
        assert_eq!(verify(&patient, value, BODY, 1_700_003_000), Ok(()));
    }

    #[test]
    fn what_is_no_signature_is_told_from_a_wrong_one() {
        let malformed = |signature: Signature, value| {
            matches!(verify(&signature, value, BODY, 0), Err(Unsigned::Malformed(_)))
        };
        assert!(malformed(Signature::github("s"), "757107"));
        assert!(malformed(Signature::github("s"), "sha256=xy"));
        assert!(malformed(Signature::shopify("s"), "not in base64"));
        assert!(malformed(Signature::stripe("s"), "v1=00"));
        // These headers parse, but contain no valid signature.
        assert_eq!(verify(&Signature::stripe("s"), "t=1", BODY, 0), Err(Unsigned::Wrong));
        assert_eq!(verify(&Signature::stripe("s"), "t=x,v1=00", BODY, 0), Err(Unsigned::Wrong));
    }

    #[test]
    fn an_empty_secret_signs_nothing() {
        // The HMAC of the body with an empty key.
        let by_anybody = "sha256=2bbcfa9524f3218c7a34b30e6936f8b1a4516cb097f1a85a1c7d98b5977ec769";
        assert_eq!(verify(&Signature::github("s").or(""), by_anybody, BODY, 0), Err(Unsigned::Wrong));
    }

    #[test]
    fn secrets_are_not_printed() {
        assert!(!format!("{:?}", Signature::stripe("whsec_test")).contains("whsec"));
    }
}
