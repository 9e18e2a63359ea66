//! The HTTP management API, which alone reports an entity's settings and message counts.

use std::time::Duration;

use handstamp_core::error::{BoxError, report};
use handstamp_core::source::SourceError;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::{Certificate, Method, StatusCode, Url, redirect};

use crate::client::install_crypto_provider;
use crate::credential::Credential;
use crate::namespace::Namespace;

const API_VERSION: &str = "2021-05";
/// Below the worker's timeout for a backlog probe.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns whether a request reached the API, and may succeed if it is repeated.
pub(crate) fn is_transient(error: &BoxError) -> bool {
    error.downcast_ref::<reqwest::Error>().is_some_and(|error| match error.status() {
        Some(status) => status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
        None => !error.is_connect(),
    })
}

pub struct Admin {
    http: reqwest::Client,
    /// `None` for an emulator without a `management` URL, whose port is unknown.
    url: Option<String>,
    credential: Credential,
}

impl Admin {
    pub(crate) fn new(
        namespace: &Namespace,
        url: Option<&str>,
        ca: Option<&str>,
    ) -> Result<Self, SourceError> {
        let is_allowed =
            |url: Url| url.scheme() == "https" || (url.scheme() == "http" && namespace.is_emulator);
        if url.is_some_and(|url| !Url::parse(url).is_ok_and(is_allowed)) {
            return Err(SourceError::Misconfigured(
                "invalid `management` URL; write https://HOST, or http://HOST:PORT for an emulator".into(),
            ));
        }
        let url = url.map(|url| url.trim_end_matches('/').to_owned());
        let url = url.or_else(|| (!namespace.is_emulator).then(|| format!("https://{}", namespace.host)));
        install_crypto_provider();
        // AMQP cannot use a proxy, so this takes the same direct route.
        let builder = reqwest::Client::builder().no_proxy().redirect(redirect::Policy::none());
        let builder = builder.connect_timeout(REQUEST_TIMEOUT / 2).timeout(REQUEST_TIMEOUT);
        // Loading the system's roots is slow.
        let has_tls = url.as_ref().is_some_and(|url| !url.starts_with("http://"));
        let http = Certificate::from_pem_bundle(ca.unwrap_or_default().as_bytes())
            .and_then(|roots| {
                if has_tls { builder.tls_certs_merge(roots) } else { builder.tls_certs_only([]) }.build()
            })
            .map_err(|error| SourceError::unavailable(report(&error)))?;
        Ok(Self { http, url, credential: namespace.credential.clone() })
    }

    /// Sends a request about the entity at `path`, and returns the Atom entry of a successful response.
    pub async fn request(&self, method: Method, path: &str, entry: String) -> Result<String, BoxError> {
        let url = format!("{}/{path}", self.url.as_deref().ok_or("an emulator needs a `management` URL")?);
        let token = self.credential.token(&url).await?;
        let scheme = if token.is_bearer { "Bearer " } else { "" };
        let mut authorization = HeaderValue::from_str(&format!("{scheme}{}", token.secret))?;
        authorization.set_sensitive(true);
        let request = self.http.request(method, format!("{url}?api-version={API_VERSION}"));
        let request =
            request.header(AUTHORIZATION, authorization).header(CONTENT_TYPE, "application/atom+xml");
        Ok(request.body(entry).send().await?.error_for_status()?.text().await?)
    }
}
