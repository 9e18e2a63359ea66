//! Creating the client, timeouts and error classification.

use std::error::Error;
use std::time::Duration;

use aws_config::{BehaviorVersion, Region};
use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use handstamp_core::error::report;
use handstamp_core::source::SourceError;

/// The most messages in one request.
pub(crate) const MAX_BATCH: usize = 10;
pub(crate) const MAX_PARALLEL: usize = 16;
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client with the SDK's default configuration. A queue's URL overrides the region.
pub(crate) async fn from_environment(queue: &str) -> Result<Client, SourceError> {
    Ok(Client::new(&Box::pin(load_config(queue)).await?))
}

pub(crate) async fn load_config(queue: &str) -> Result<aws_config::SdkConfig, SourceError> {
    let region = queue.strip_prefix("https://sqs.").and_then(|rest| rest.split_once(".amazonaws."));
    let mut loader = config_loader();
    if let Some((region, _)) = region {
        loader = loader.region(Region::new(region.to_owned()));
    }
    let config = loader.load().await;
    if config.region().is_none() {
        return Err(SourceError::Misconfigured("no AWS region is configured; set AWS_REGION".into()));
    }
    Ok(config)
}

pub(crate) fn config_loader() -> aws_config::ConfigLoader {
    let https =
        aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https();
    aws_config::defaults(BehaviorVersion::latest()).http_client(https)
}

/// Returns the URL of a queue, given its URL or its name.
pub(crate) async fn queue_url(
    client: &Client,
    queue: &str,
    owner: Option<&str>,
) -> Result<String, SourceError> {
    if queue.contains("://") {
        return Ok(queue.to_owned());
    }
    let request =
        client.get_queue_url().queue_name(queue).set_queue_owner_aws_account_id(owner.map(String::from));
    call(queue, CALL_TIMEOUT, request.send())
        .await?
        .queue_url
        .ok_or_else(|| SourceError::unavailable("SQS returned no queue URL"))
}

pub(crate) fn queue_name(queue: &str) -> &str {
    queue.trim_end_matches('/').rsplit('/').next().unwrap_or(queue)
}

pub(crate) fn is_fifo(queue: &str) -> bool {
    queue_name(queue).strip_suffix(".fifo").is_some()
}

/// Runs a request with a timeout that includes the SDK's retries.
pub(crate) async fn call<T, E: ProvideErrorMetadata + Error + 'static>(
    queue: &str,
    limit: Duration,
    request: impl Future<Output = Result<T, SdkError<E>>>,
) -> Result<T, SourceError> {
    match tokio::time::timeout(limit, request).await {
        Ok(result) => result.map_err(|error| classify(queue, &error)),
        Err(_) => Err(SourceError::unavailable(format!("SQS did not answer within {limit:?}"))),
    }
}

/// Returns whether an error code asks for a lower rate. AWS calls that the sender's fault, like an invalid message.
pub(crate) fn is_throttling(code: &str) -> bool {
    ["Throttl", "TooManyRequests", "RequestLimitExceeded", "SlowDown"].iter().any(|part| code.contains(part))
}

pub(crate) fn classify<E: ProvideErrorMetadata + Error + 'static>(
    queue: &str,
    error: &SdkError<E>,
) -> SourceError {
    let queue = queue_name(queue);
    let Some(code) = error.code() else {
        return SourceError::unavailable(format!("SQS request for `{queue}` failed: {}", report(error)));
    };
    classify_code(queue, code, error.message().unwrap_or_default())
}

/// Classifies the error code of a request, or of one entry in it.
pub(crate) fn classify_code(queue: &str, code: &str, message: &str) -> SourceError {
    let queue = queue_name(queue);
    let is = |parts: &[&str]| parts.iter().any(|part| code.contains(part));
    let remedy = if is(&["NonExistentQueue", "QueueDoesNotExist", "InvalidAddress"]) {
        "check the queue's name and region, or create it".to_owned()
    } else if is(&["Signature", "Token", "UnrecognizedClient", "InvalidSecurity", "RequestExpired"]) {
        // The message can quote the signed request, with its session token.
        "check the AWS credentials and the clock".to_owned()
    } else if is(&["AccessDenied"]) {
        format!("grant the missing permission: {message}")
    } else if is(&["KMS", "Kms"]) && !is_throttling(code) {
        format!("check the queue's encryption key: {message}")
    } else {
        return SourceError::unavailable(format!("SQS request for `{queue}` failed: {code}: {message}"));
    };
    SourceError::Misconfigured(format!("SQS refused a request for `{queue}`: {code}; {remedy}"))
}
