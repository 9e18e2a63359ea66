//! The registry client's settings.

use std::time::Duration;

use handstamp_core::error::report;
use reqwest::{Certificate, Client, Url};
use schema_registry_converter::async_impl::schema_registry::SrSettings;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Config {
    pub(crate) urls: String,
    pub(crate) credentials: Option<(String, String)>,
    pub(crate) ca_pem: Option<Vec<u8>>,
}

impl Config {
    pub(crate) fn from_env() -> Result<Self, String> {
        let read = |name| {
            let value = std::env::var(name).ok()?;
            Some(value.trim_end_matches(['\r', '\n']).to_owned()).filter(|value| !value.is_empty())
        };
        let urls = read("SCHEMA_REGISTRY_URL")
            .ok_or("set SCHEMA_REGISTRY_URL, or use `format = avro(registry = …)`")?;
        let credentials = match (read("SCHEMA_REGISTRY_USERNAME"), read("SCHEMA_REGISTRY_PASSWORD")) {
            (Some(username), Some(password)) => Some((username, password)),
            (None, None) => None,
            _ => {
                return Err(
                    "set both SCHEMA_REGISTRY_USERNAME and SCHEMA_REGISTRY_PASSWORD, or neither".into()
                );
            }
        };
        let ca_pem = read("SCHEMA_REGISTRY_CA_FILE").map(|path| {
            std::fs::read(&path)
                .map_err(|error| format!("failed to read SCHEMA_REGISTRY_CA_FILE `{path}`: {error}"))
        });
        Ok(Self { urls, credentials, ca_pem: ca_pem.transpose()? })
    }

    pub(crate) fn client(&self) -> Result<SrSettings, String> {
        let mut urls = self.urls.split(',').map(str::trim).filter(|url| !url.is_empty()).map(base_url);
        let mut settings = SrSettings::new_builder(urls.next().ok_or("the URL is empty")??);
        for url in urls {
            settings.add_url(url?);
        }
        if let Some((username, password)) = &self.credentials {
            settings.set_basic_authorization(username, Some(password));
        }
        // Requests are rare, and a pooled connection would tie this static client to one Tokio runtime.
        let mut http = Client::builder().tls_backend_native().pool_max_idle_per_host(0);
        if let Some(pem) = &self.ca_pem {
            let roots = Certificate::from_pem_bundle(pem).ok().filter(|roots| !roots.is_empty());
            http = http.tls_certs_merge(roots.ok_or("the CA certificate is not valid PEM")?);
        }
        settings.set_timeout(REQUEST_TIMEOUT).build_with(http).map_err(|error| report(&error))
    }
}

/// The error does not quote the URL, which may contain a password.
fn base_url(text: &str) -> Result<String, &'static str> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(text.trim_end_matches('/').to_owned()),
        _ => Err("each URL must have the form `https://host:port` or `http://host:port`"),
    }
}
