use super::client::REQUEST_TIMEOUT;
use std::collections::BTreeMap;

use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::ClientContext;

/// Fetches the settings of a broker or topic, including defaults.
pub(super) async fn settings<C: ClientContext>(
    admin: &AdminClient<C>,
    resource: ResourceSpecifier<'_>,
) -> Result<BTreeMap<String, String>, String> {
    // rdkafka panics on an empty name.
    if matches!(resource, ResourceSpecifier::Topic("")) {
        return Err("the topic's name is empty".to_owned());
    }
    let options =
        AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT)).operation_timeout(Some(REQUEST_TIMEOUT));
    let described = admin.describe_configs([&resource], &options).await;
    let resource = described.map_err(|error| error.to_string())?.into_iter().next();
    let resource = resource.ok_or("the response was empty")?.map_err(|code| code.to_string())?;
    // rdkafka drops the error of a single resource and returns it without entries.
    if resource.entries.is_empty() {
        return Err("the broker returned no settings, as it does without the DESCRIBE_CONFIGS ACL".to_owned());
    }
    let values = resource.entries.into_iter().filter_map(|entry| Some((entry.name, entry.value?)));
    Ok(values.collect())
}
