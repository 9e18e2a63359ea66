//! A subscription's settings, and error classification.

use std::time::Duration;

use google_cloud_gax::error::Error;
use google_cloud_gax::error::rpc::Code;
use google_cloud_gax::options::RequestOptionsBuilder;
use google_cloud_gax::retry_policy::{Aip194Strict, RetryPolicyExt};
use google_cloud_pubsub::client::SubscriptionAdmin;
use google_cloud_pubsub::model::Subscription;
use handstamp_core::error::report;
use handstamp_core::source::{SourceError, Terms};

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts that a dead-letter policy allows if it names none.
pub(crate) const DEFAULT_ATTEMPTS: u32 = 5;

/// Returns the settings, or `None` without the permission, which the Subscriber role lacks.
pub(crate) async fn read(admin: &SubscriptionAdmin, name: &str) -> Result<Option<Subscription>, SourceError> {
    request(admin, name, &[Code::PermissionDenied]).await
}

/// Checks that Pub/Sub answers. The quota for this request does not limit pulling.
pub(crate) async fn probe(admin: &SubscriptionAdmin, name: &str) -> Result<(), SourceError> {
    request(admin, name, &[Code::PermissionDenied, Code::ResourceExhausted]).await.map(drop)
}

async fn request(
    admin: &SubscriptionAdmin,
    name: &str,
    ignored: &[Code],
) -> Result<Option<Subscription>, SourceError> {
    // The default policy retries past the timeout, which would hide the error.
    let request =
        admin.get_subscription().set_subscription(name).with_retry_policy(Aip194Strict.with_attempt_limit(2));
    match tokio::time::timeout(CALL_TIMEOUT, request.send()).await {
        Ok(Ok(settings)) => Ok(Some(settings)),
        Ok(Err(error)) if code(&error).is_some_and(|code| ignored.contains(&code)) => Ok(None),
        Ok(Err(error)) => Err(classify(name, &error)),
        Err(_) => Err(SourceError::unavailable(format!("Pub/Sub did not answer within {CALL_TIMEOUT:?}"))),
    }
}

/// Returns how long a message stays deliverable. A seek reaches back as far as the topic's retention.
pub(crate) fn window(settings: &Subscription) -> Option<Duration> {
    let seconds = settings.message_retention_duration?.seconds();
    let topic_seconds = settings.topic_message_retention_duration.map_or(0, |retention| retention.seconds());
    seconds.max(topic_seconds).try_into().ok().map(Duration::from_secs)
}

pub(crate) fn terms(settings: Option<&Subscription>) -> Terms {
    let mut terms = Terms::default();
    let Some(settings) = settings else {
        terms.warnings.push(
            "cannot check the subscription's ordering, retention or dead-letter policy; grant `pubsub.subscriptions.get`"
                .into(),
        );
        return terms;
    };
    terms.window = window(settings);
    if let Some(policy) = &settings.dead_letter_policy {
        let attempts = policy
            .max_delivery_attempts
            .try_into()
            .ok()
            .filter(|attempts| *attempts > 0)
            .unwrap_or(DEFAULT_ATTEMPTS);
        terms.delivery_limit = Some(attempts);
        terms.warnings.push(format!(
            "after {attempts} deliveries Pub/Sub moves a message to `{}`, where it is lost unless that topic has a \
             subscription; remove the dead-letter policy, because the worker parks failed messages itself",
            policy.dead_letter_topic
        ));
    }
    terms.unordered =
        (!settings.enable_message_ordering).then(|| "create the subscription with message ordering".into());
    if settings.expiration_policy.as_ref().is_none_or(|policy| policy.ttl.is_some()) {
        terms.warnings.push(
            "Pub/Sub deletes the subscription when it is inactive; set its expiration period to `never`"
                .into(),
        );
    }
    terms
}

fn code(error: &Error) -> Option<Code> {
    error.status().map(|status| status.code)
}

pub(crate) fn classify(name: &str, error: &Error) -> SourceError {
    let text = format!("Pub/Sub request for `{name}` failed: {}", report(error));
    let remedy = match code(error) {
        Some(Code::NotFound) => "check the subscription's name, or create it",
        Some(Code::PermissionDenied) => "grant `roles/pubsub.subscriber`",
        Some(Code::Unauthenticated) => "check the credentials",
        Some(Code::FailedPrecondition) => "use a pull subscription that is attached to its topic",
        _ => return SourceError::unavailable(text),
    };
    SourceError::Misconfigured(format!("{text}; {remedy}"))
}
