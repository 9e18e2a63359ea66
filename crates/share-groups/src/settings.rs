//! Reads the settings of the group and the topic, and replaces the group's unsafe defaults.

use std::time::Duration;

use handstamp_core::source::SourceError;
use krafka::KrafkaError;
use krafka::admin::{
    ConfigEntry, ConfigOp, ConfigResource, DescribeConfigsOptions, IncrementalAlterConfigsOptions,
};
use krafka::error::ErrorCode;
use tokio::time::sleep;
use tracing::{debug, info};

use crate::client::Client;
use crate::error::{classify, code, unanswered};

const OFFSET_RESET: &str = "share.auto.offset.reset";
const ISOLATION: &str = "share.isolation.level";
const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
/// What the source sets unless the group has its own value. Kafka's defaults skip the first records of a partition,
/// deliver aborted transactions, and allow five deliveries.
const PREFERRED: [(&str, &str); 3] =
    [(OFFSET_RESET, "earliest"), (ISOLATION, "read_committed"), (DELIVERY_LIMIT, "10")];
/// The `config_source` of a value that is set on the group.
const GROUP_CONFIG: i8 = 8;
/// Brokers learn of a change asynchronously.
const PROPAGATION_DELAY: Duration = Duration::from_millis(100);
const PROPAGATION_CHECKS: usize = 50;
/// The lowest limit that a broker allows, assumed for one that does not report its own.
const MIN_DELIVERY_LIMIT: u32 = 2;
/// The same for the records in flight.
const MIN_IN_FLIGHT: i64 = 100;
/// The highest limit of records in flight that a broker allows.
const MAX_IN_FLIGHT: i64 = 10_000;
/// Losing or acknowledging a record persists the start offset, so one window would do. The others are a margin.
const REACH_IN_WINDOWS: i64 = 3;

pub(crate) struct Settings {
    pub lock: Duration,
    pub session_timeout: Duration,
    pub delivery_limit: u32,
    /// How many of a partition's records the broker keeps in flight.
    pub max_in_flight: i64,
    /// How far a delivered record can be ahead of the persisted start offset, apart from the rest of its batch.
    pub reach: i64,
    /// Whether compaction may leave gaps of any size between offsets.
    pub has_gaps: bool,
    pub retention: Option<Duration>,
    pub warnings: Vec<String>,
}

struct Entries(Vec<ConfigEntry>);

impl Entries {
    fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|entry| entry.name == name)?.value.as_deref()
    }

    fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.text(name)?.parse().ok()
    }

    fn is(&self, name: &str, value: &str) -> bool {
        self.text(name).is_some_and(|text| text.eq_ignore_ascii_case(value))
    }

    fn delivery_limit(&self) -> u32 {
        self.number(DELIVERY_LIMIT).unwrap_or(MIN_DELIVERY_LIMIT)
    }

    fn is_inherited(&self, name: &str) -> bool {
        self.0.iter().any(|entry| entry.name == name && entry.config_source != GROUP_CONFIG)
    }
}

pub(crate) async fn prepare(client: &Client) -> Result<Settings, SourceError> {
    let group = configure_group(client).await.map_err(classify)?;
    let (name, mut warnings) = (&client.group, Vec::new());
    let command = |setting: &str| {
        format!(
            "run `kafka-configs.sh --bootstrap-server \"$KAFKA_BROKERS\" --alter --entity-type groups --entity-name {name} --add-config {setting}`"
        )
    };
    if !group.is(OFFSET_RESET, "earliest") {
        let remedy = command("share.auto.offset.reset=earliest");
        return Err(SourceError::Misconfigured(format!(
            "share group `{name}` would skip the first records of each partition; {remedy}"
        )));
    }
    if group.is("share.renew.acknowledge.enable", "false") {
        let remedy = command("share.renew.acknowledge.enable=true");
        return Err(SourceError::Misconfigured(format!(
            "share group `{name}` forbids lock renewal; {remedy}"
        )));
    }
    if !group.is(ISOLATION, "read_committed") {
        let remedy = command("share.isolation.level=read_committed");
        return Err(SourceError::Misconfigured(format!(
            "share group `{name}` would deliver records of aborted transactions; {remedy}"
        )));
    }
    let topic = match describe(client, ConfigResource::topic(&*client.topic)).await {
        Err(error) if code(&error) == Some(ErrorCode::TopicAuthorizationFailed) => {
            warnings.push("the topic's retention is unknown; grant DescribeConfigs on the topic".into());
            Entries(Vec::new())
        }
        result => result.map_err(classify)?,
    };
    let policy = topic.text("cleanup.policy").unwrap_or_default();
    if policy.contains("compact") {
        warnings
            .push("compaction can delete a record before it is processed; set cleanup.policy=delete".into());
    }
    let locks: Option<i64> = group.number("share.partition.max.record.locks");
    let milliseconds =
        |name: &str, default: u64| Duration::from_millis(group.number(name).unwrap_or(default));
    Ok(Settings {
        lock: milliseconds("share.record.lock.duration.ms", 30_000),
        session_timeout: milliseconds("share.session.timeout.ms", 60_000),
        delivery_limit: group.delivery_limit(),
        max_in_flight: locks.unwrap_or(MIN_IN_FLIGHT),
        reach: locks.map_or(MAX_IN_FLIGHT, |locks| REACH_IN_WINDOWS * locks),
        has_gaps: policy != "delete" || locks.is_none(),
        // -1 means unlimited, and does not parse.
        retention: topic
            .number("retention.ms")
            .filter(|_| policy.contains("delete"))
            .map(Duration::from_millis),
        warnings,
    })
}

/// Reads the group's current delivery limit.
pub(crate) async fn delivery_limit(client: &Client) -> Result<u32, KrafkaError> {
    Ok(describe(client, ConfigResource::group(&client.group)).await?.delivery_limit())
}

/// Sets the preferred values where the broker allows it, and returns the resulting settings.
async fn configure_group(client: &Client) -> Result<Entries, KrafkaError> {
    let resource = ConfigResource::group(&client.group);
    let mut entries = describe(client, resource.clone()).await?;
    for (name, value) in PREFERRED {
        if !entries.is_inherited(name) || entries.is(name, value) {
            continue;
        }
        // A broker can allow a higher limit by default.
        if name == DELIVERY_LIMIT && entries.number::<u32>(name) >= value.parse().ok() {
            continue;
        }
        let changes = vec![(resource.clone(), vec![ConfigOp::set(name, value)])];
        let admin = client.cluster.admin();
        let mut results =
            admin.incremental_alter_configs(changes, IncrementalAlterConfigsOptions::default()).await?;
        match results.remove(&resource).ok_or_else(|| unanswered("the group"))? {
            Ok(()) => info!(group = client.group.as_str(), "set {name}={value} on the share group"),
            Err(error) if error.is_retriable() => return Err(error),
            Err(error) => {
                debug!(%error, "failed to set {name} on the share group");
                continue;
            }
        }
        for _ in 0..PROPAGATION_CHECKS {
            entries = describe(client, resource.clone()).await?;
            if entries.is(name, value) {
                break;
            }
            sleep(PROPAGATION_DELAY).await;
        }
    }
    Ok(entries)
}

async fn describe(client: &Client, resource: ConfigResource) -> Result<Entries, KrafkaError> {
    let admin = client.cluster.admin();
    let mut results =
        admin.describe_configs(vec![resource.clone()], DescribeConfigsOptions::default()).await?;
    results.remove(&resource).ok_or_else(|| unanswered("the settings"))?.map(Entries)
}
