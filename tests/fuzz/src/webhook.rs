use std::time::Duration;

use axum::http::Request;
use futures_util::FutureExt as _;
use handstamp_http::body::{array_elements, form_payload};
use handstamp_http::{Signature, Verifier as _};
use serde_json::Value;

use crate::Target;

/// Reads the input as an array, as a form, and as each scheme's signature header.
pub const WEBHOOK: Target = Target { name: "webhook", run };

fn run(bytes: &[u8]) {
    let elements = array_elements(bytes);
    if let Ok(expected) = serde_json::from_slice::<Vec<Value>>(bytes) {
        let parse = |element| serde_json::from_slice::<Value>(element).expect("an element is JSON");
        assert_eq!(
            elements.expect("a valid array splits").into_iter().map(parse).collect::<Vec<_>>(),
            expected
        );
    }
    assert!(form_payload(bytes).is_none_or(|payload| payload.len() + "payload=".len() <= bytes.len()));

    for (new, header) in
        [Signature::stripe, Signature::shopify, Signature::github, Signature::standard_webhooks]
            .into_iter()
            .zip(["stripe-signature", "x-shopify-hmac-sha256", "x-hub-signature-256", "webhook-signature"])
    {
        let signature = new("c2VjcmV0").expect("a usable secret").tolerance(Duration::MAX);
        let request = Request::post("/").header("webhook-id", "1").header("webhook-timestamp", "1");
        let Ok(request) = request.header(header, bytes).body(()) else { return };
        // The input is also the body, and cannot contain its own signature.
        std::assert_matches!(signature.verify(&request.into_parts().0, bytes).now_or_never(), Some(Err(_)));
    }
}
