//! The schema cache.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, LazyLock, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use handstamp_core::escape::Escaped;
use handstamp_core::format::{Datum, RecordType, Registry, RegistryError};
use schema_registry_converter::async_impl::schema_registry::SrSettings;
use tokio::sync::Mutex;

use crate::config::Config;
use crate::fetch::{FetchError, fetch};
use crate::schema::WriterSchema;

/// How long a failed request also answers for other messages with its schema id.
const FAILURE_TTL: Duration = Duration::from_secs(1);

/// A client for a Confluent-compatible schema registry. It fetches each writer schema once.
///
/// `format = avro` configures one from `SCHEMA_REGISTRY_URL`. To configure it in code, put it in a
/// `static REGISTRY: LazyLock<SchemaRegistry>` and write `format = avro(registry = REGISTRY)`. A worker reports invalid
/// settings at startup.
pub struct SchemaRegistry {
    config: Config,
    client: OnceLock<Result<SrSettings, String>>,
    schemas: RwLock<HashMap<u32, Arc<WriterSchema>>>,
    /// Locked during a request, so that concurrent jobs share its result.
    failures: Mutex<HashMap<u32, (Instant, FetchError)>>,
}

impl SchemaRegistry {
    /// Creates a client for a URL, or for a comma-separated list that it tries in order.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self::with_config(Config { urls: url.into(), ..Config::default() })
    }

    /// Sets the credentials for HTTP basic authentication.
    #[must_use]
    pub fn basic_auth(mut self, username: impl Into<String>, password: impl Into<String>) -> Self {
        self.config.credentials = Some((username.into(), password.into()));
        self
    }

    /// Trusts these PEM certificates in addition to the system's.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.config.ca_pem = Some(pem.into());
        self
    }

    /// Returns the registry that the environment configures.
    #[doc(hidden)]
    pub fn global() -> Result<&'static dyn Registry, RegistryError> {
        static GLOBAL: LazyLock<Result<SchemaRegistry, String>> =
            LazyLock::new(|| Config::from_env().map(SchemaRegistry::with_config));
        GLOBAL.as_ref().map_err(|error| RegistryError::Configuration(error.clone()))?.checked()
    }

    /// Returns this registry if its settings are valid.
    #[doc(hidden)]
    pub fn checked(&self) -> Result<&dyn Registry, RegistryError> {
        self.client()?;
        Ok(self)
    }

    fn with_config(config: Config) -> Self {
        Self { config, client: OnceLock::new(), schemas: RwLock::default(), failures: Mutex::default() }
    }

    fn client(&self) -> Result<&SrSettings, RegistryError> {
        let client = self.client.get_or_init(|| self.config.client());
        client.as_ref().map_err(|error| RegistryError::Configuration(error.clone()))
    }

    fn cached(&self, id: u32) -> Option<Arc<WriterSchema>> {
        self.schemas.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    async fn schema(&self, client: &SrSettings, id: u32) -> Result<Arc<WriterSchema>, FetchError> {
        if let Some(schema) = self.cached(id) {
            return Ok(schema);
        }
        let mut failures = self.failures.lock().await;
        if let Some(schema) = self.cached(id) {
            return Ok(schema);
        }
        failures.retain(|_, (failed_at, _)| failed_at.elapsed() < FAILURE_TTL);
        if let Some((_, error)) = failures.get(&id) {
            return Err(error.clone());
        }
        let schema = Box::pin(fetch(client, id)).await.map(Arc::new).inspect_err(|error| {
            if let FetchError::Unavailable(cause) = error {
                let cause = Escaped(cause);
                tracing::warn!(
                    schema_id = id,
                    "the schema registry is unavailable; messages with this schema wait: {cause}"
                );
            }
            failures.insert(id, (Instant::now(), error.clone()));
        })?;
        self.schemas.write().unwrap_or_else(PoisonError::into_inner).insert(id, Arc::clone(&schema));
        Ok(schema)
    }
}

#[doc(hidden)]
#[async_trait]
impl Registry for SchemaRegistry {
    async fn to_json(&self, datum: Datum<'_>) -> Result<Result<Vec<u8>, String>, RegistryError> {
        let id = datum.schema_id;
        match self.schema(self.client()?, id).await {
            Ok(schema) => Ok(convert(&schema, datum)),
            Err(FetchError::Unusable(cause)) => Ok(Err(format!("schema id {id}: {cause}"))),
            Err(FetchError::Unavailable(cause)) => Err(RegistryError::Unavailable(cause)),
        }
    }

    fn to_json_cached(&self, datum: Datum<'_>) -> Option<Result<Vec<u8>, String>> {
        self.cached(datum.schema_id).map(|schema| convert(&schema, datum))
    }

    fn record_type(&self, datum: Datum<'_>) -> Option<RecordType> {
        self.cached(datum.schema_id)?.record_type(datum.bytes)
    }

    async fn message_name(&self, schema_id: u32, index: &[u64]) -> Result<Option<String>, RegistryError> {
        match self.schema(self.client()?, schema_id).await.as_deref() {
            Ok(WriterSchema::Protobuf(names)) => Ok(names.get(index).cloned()),
            Ok(_) | Err(FetchError::Unusable(_)) => Ok(None),
            Err(FetchError::Unavailable(cause)) => Err(RegistryError::Unavailable(cause.clone())),
        }
    }
}

fn convert(schema: &WriterSchema, datum: Datum<'_>) -> Result<Vec<u8>, String> {
    schema.to_json(datum).map_err(|error| format!("invalid Avro for schema id {}: {error}", datum.schema_id))
}

/// Omits the settings, which contain credentials.
impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchemaRegistry").finish_non_exhaustive()
    }
}
