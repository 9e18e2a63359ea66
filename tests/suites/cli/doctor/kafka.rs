use std::time::Duration;

use handstamp::{Kafka, Notice, Worker};
use handstamp_inbox::consumers;
use handstamp_inbox::retention::{Window, declare};
use handstamp_tests::{PrivateKafka, Record, Running, TestDatabase, TestTopic, kafka_brokers, unique};

use super::Findings;
use crate::role::execute;
use crate::runner::{CONSUMER, CliRunner, credit, migrated, register};

const SOON: Duration = Duration::from_secs(30);
const KEY: &str = r#"header("event_id")"#;

/// A consumer registered for a topic of one partition; its group has never been there.
struct DoctorFixture {
    database: TestDatabase,
    topic: TestTopic,
    group: String,
    cli: CliRunner,
}

impl DoctorFixture {
    async fn new(properties: &[(&str, &str)]) -> Self {
        let (database, topic) = (migrated().await, TestTopic::with(1, properties).await);
        let (group, cli) = (unique("group"), CliRunner::on(&database.url()).and_kafka());
        register(database.pool(), KEY, &group, topic.name()).await.expect("it is new");
        Self { database, topic, group, cli }
    }

    async fn findings(&self) -> Findings {
        Findings::of(&self.cli, []).await
    }

    async fn adopt(&self) {
        self.cli.run(["progress", "adopt", CONSUMER, "--topic", self.topic.name(), "--yes"]).await.done();
    }
}

#[tokio::test]
async fn a_default_topic_is_checked() {
    let fixture = DoctorFixture::new(&[]).await;
    let findings = fixture.findings().await;
    findings.assert("topic", "ok", &[fixture.topic.name(), "partitions: 1"]);
    findings.assert("min_insync_replicas", "warning", &["of 1 replicas", "kafka-reassign-partitions"]);
    findings.assert("unclean_leader_election", "ok", &[]);
    findings.assert("dead_letter_topic", "ok", &[".dlq", "does not exist"]);
    findings.assert("auto_create_topics", "ok", &["auto.create.topics.enable = false"]);
    findings.assert("offsets_retention", "ok", &["7 days"]);
    findings.assert("codecs", "ok", &[]);
    findings.assert("window", "ok", &["indefinitely"]);
}

#[tokio::test]
async fn topic_settings_are_reported_with_their_fixes() {
    for (setting, value, check, severity) in [
        ("retention.ms", "60000", "retention", "danger"),
        ("retention.ms", "86400000", "retention", "warning"),
        ("retention.ms", "604800000", "retention", "ok"),
        ("retention.bytes", "1000000", "retention_bytes", "warning"),
        ("cleanup.policy", "compact", "cleanup_policy", "warning"),
        ("min.insync.replicas", "2", "min_insync_replicas", "danger"),
        ("unclean.leader.election.enable", "true", "unclean_leader_election", "danger"),
        ("message.timestamp.type", "LogAppendTime", "timestamps", "ok"),
    ] {
        let fixture = DoctorFixture::new(&[(setting, value)]).await;
        let findings = fixture.findings().await;
        let change = format!("--entity-name {} --add-config", fixture.topic.name());
        let facts: &[&str] = if severity == "ok" { &[] } else { &[&change] };
        findings.assert(check, severity, facts);
    }
}

#[tokio::test]
async fn a_window_below_topic_retention_is_a_danger() {
    let fixture = DoctorFixture::new(&[("retention.ms", "864000000")]).await;
    let id = consumers::get(fixture.database.pool(), CONSUMER).await.expect("it is registered").id;
    let days = |days: u64| Window::new(Duration::from_hours(24 * days)).expect("it is long");
    declare(fixture.database.pool(), id, Some(days(9))).await.expect("it is recorded");
    fixture.findings().await.assert(
        "window",
        "danger",
        &["prunes event keys after 9 days", r#"\"10 days\""#],
    );
    declare(fixture.database.pool(), id, Some(days(10))).await.expect("it is recorded");
    fixture.findings().await.assert("window", "ok", &[]);
}

#[tokio::test]
async fn a_deleted_topic_is_a_danger() {
    let database = migrated().await;
    let topic = unique("gone");
    register(database.pool(), KEY, "group", &topic).await.expect("it is new");
    let cli = CliRunner::on(&database.url()).and_kafka();
    Findings::of(&cli, []).await.assert(
        "topic",
        "danger",
        &[&topic, &format!("kafka-topics.sh --bootstrap-server '{}' --create", kafka_brokers())],
    );
    // And was not made by asking for it.
    Findings::of(&cli, []).await.assert("topic", "danger", &[]);
}

#[tokio::test]
async fn a_dlq_topic_with_fewer_partitions_is_a_warning() {
    let fixture = DoctorFixture::new(&[]).await;
    TestTopic::named(&kafka_brokers(), &format!("{}.dlq", fixture.topic.name())).make(1).await;
    fixture.findings().await.assert("dead_letter_topic", "ok", &["can be copied there"]);
    fixture.topic.create_partitions(2).await;
    fixture.findings().await.assert("dead_letter_topic", "warning", &["--partitions 2"]);
}

#[tokio::test]
async fn offsets_without_progress_are_a_danger_until_adopted() {
    let fixture = DoctorFixture::new(&[]).await;
    fixture.topic.produce_all(["a", "b", "c"].map(Record::new)).await;
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;
    fixture.findings().await.assert("progress_missing", "danger", &["has offset 1", "progress adopt"]);
    fixture.adopt().await;
    fixture.findings().await.assert("progress", "ok", &[]);

    fixture.topic.commit_offset(&fixture.group, 0, 2).await;
    fixture.findings().await.assert(
        "offset_ahead",
        "warning",
        &["is 2, ahead of the database's 1", "apply the records in between"],
    );
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;

    fixture.topic.delete_records_before(0, 3).await;
    fixture.findings().await.assert("off_the_log", "danger", &["log is 3..3", "--to 3"]);
}

#[tokio::test]
async fn restarts_without_progress_are_a_warning() {
    let fixture = DoctorFixture::new(&[]).await;
    fixture.topic.produce(Record::new("{}")).await;
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;
    fixture.adopt().await;
    execute(fixture.database.pool(), "UPDATE handstamp.progress SET started = next, starts = 4").await;
    fixture.findings().await.assert("restarts", "warning", &["started 4 times at offset 1", "dlq list"]);
}

#[tokio::test]
async fn a_recreated_topic_is_a_danger() {
    let fixture = DoctorFixture::new(&[]).await;
    fixture.topic.produce(Record::new("a")).await;
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;
    fixture.adopt().await;
    fixture.topic.recreate(2).await;
    fixture.findings().await.assert("topic_recreated", "danger", &["progress reset", "--to-start"]);
}

#[tokio::test]
async fn a_classic_group_is_reported_with_its_members() {
    assert_group_is_reported("classic").await;
}

#[tokio::test]
async fn a_kip_848_group_is_reported_with_its_members() {
    assert_group_is_reported("consumer").await;
}

async fn assert_group_is_reported(protocol: &str) {
    let fixture = DoctorFixture::new(&[]).await;
    fixture.findings().await.assert("group", "warning", &[&fixture.group, "Empty", "no worker is consuming"]);
    let kafka = Kafka::new(kafka_brokers()).property("group.protocol", protocol);
    let worker = Worker::builder(fixture.database.pool().clone())
        .kafka(kafka)
        .group_for::<credit>(fixture.group.as_str())
        .consume::<credit>(fixture.topic.name());
    let mut worker = Running::start(worker);
    worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    fixture.findings().await.assert("group", "ok", &["Stable", "members: 1"]);
    worker.stop().await.expect("it stops");
}

#[tokio::test]
async fn a_topic_without_consumers_can_be_checked() {
    let fixture = DoctorFixture::new(&[]).await;
    let other = TestTopic::create(3).await;
    let findings = Findings::of(&fixture.cli, ["--topic", other.name()]).await;
    findings.assert("topic", "ok", &[other.name(), "partitions: 3"]);
    assert!(!findings.has("window") && !findings.has("group"));
}

#[tokio::test]
async fn unreachable_brokers_do_not_hide_database_findings() {
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    let findings = Findings::of(&cli, ["--brokers", "127.0.0.1:1"]).await;
    findings.assert("kafka", "danger", &["no broker answered at 127.0.0.1:1", "Connection refused"]);
    findings.assert("schema", "ok", &[]);
    // Without an address nobody is asked.
    assert!(!Findings::of(&cli, []).await.has("kafka"));
}

#[tokio::test]
async fn broker_settings_are_reported() {
    let properties = "auto.create.topics.enable=true;offsets.retention.minutes=60";
    let kafka = PrivateKafka::with_properties(properties).await;
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    let findings = Findings::of(&cli, ["--brokers", kafka.brokers()]).await;
    findings.assert("auto_create_topics", "warning", &["auto.create.topics.enable=false"]);
    findings.assert("offsets_retention", "warning", &["after 1 hour", "the database's progress"]);
}

#[tokio::test]
async fn a_halted_partition_is_listed_without_kafka_until_it_resumes() {
    let fixture = DoctorFixture::new(&[]).await;
    fixture.topic.produce(Record::new("a")).await;
    fixture.topic.commit_offset(&fixture.group, 0, 1).await;
    let worker = Worker::builder(fixture.database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    let worker =
        Running::start(worker.group_for::<credit>(&*fixture.group).consume::<credit>(fixture.topic.name()));
    let cli = CliRunner::on(&fixture.database.url());
    let until = async |severity: &str| {
        handstamp_tests::eventually(SOON, async || {
            let findings = Findings::of(&cli, []).await;
            anyhow::ensure!(findings.one("halted")["severity"] == severity);
            Ok(findings)
        })
        .await
    };
    let partition = format!("{}[0]", fixture.topic.name());
    until("danger").await.assert("halted", "danger", &[&partition, "progress adopt"]);
    Findings::of(&cli, ["--topic", "other"]).await.assert("halted", "ok", &[]);
    fixture.adopt().await;
    until("ok").await;
    worker.stop().await.unwrap();
}
