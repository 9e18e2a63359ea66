//! How a running worker handles an operator's offset reset.

use std::time::Duration;

use handstamp::Disposition::{self, Applied, Duplicate};
use handstamp::{Kafka, Notice, Position, Worker};
use handstamp_tests::{Record, Running, TestDatabase, TestTopic, kafka_brokers, unique};

use crate::runner::{CONSUMER, CliRunner, credit, migrated, register};

const SOON: Duration = Duration::from_secs(30);

/// A consumer with a topic of one partition, a group and a database to itself.
struct ResetFixture {
    database: TestDatabase,
    topic: TestTopic,
    group: String,
    cli: CliRunner,
}

impl ResetFixture {
    async fn new(records: usize) -> Self {
        let (database, topic) = (migrated().await, TestTopic::create(1).await);
        let cli = CliRunner::on(&database.url()).and_kafka();
        let fixture = Self { database, topic, group: unique("group"), cli };
        fixture.produce(records).await;
        fixture
    }

    async fn produce(&self, records: usize) {
        let record = |_| Record::new("1").header("event_id", unique("event"));
        self.topic.produce_all((0..records).map(record)).await;
    }

    fn start(&self) -> Running {
        let kafka = Kafka::new(kafka_brokers())
            .property("session.timeout.ms", "6000")
            .property("heartbeat.interval.ms", "200");
        let worker = Worker::builder(self.database.pool().clone())
            .kafka(kafka)
            .group_for::<credit>(self.group.as_str())
            .consume::<credit>(self.topic.name());
        Running::start(worker)
    }

    /// What `progress list` says of the partition.
    async fn next(&self) -> i64 {
        let listed = self.cli.json(["progress", "list", CONSUMER, "--json"]).await;
        listed[0]["next"].as_i64().expect("a row")
    }
}

async fn refused(worker: &mut Running) -> String {
    match worker.next(SOON, |notice| matches!(notice, Notice::PartitionRefused { .. })).await {
        Notice::PartitionRefused { reason, .. } => reason,
        other => unreachable!("{other:?} was not asked for"),
    }
}

async fn started(worker: &mut Running) -> i64 {
    match worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await {
        Notice::PartitionStarted { position, .. } => position.offset,
        other => unreachable!("{other:?} was not asked for"),
    }
}

fn offsets(done: &[(Position, Disposition)]) -> Vec<(i64, Disposition)> {
    done.iter().map(|(position, disposition)| (position.offset, *disposition)).collect()
}

#[tokio::test]
async fn a_reset_without_yes_changes_nothing_and_says_so() {
    let fixture = ResetFixture::new(3).await;
    let mut worker = fixture.start();
    worker.until_done(3).await;
    worker.stop().await.expect("a clean stop");
    let run =
        fixture.cli.run(["progress", "reset", CONSUMER, "--topic", fixture.topic.name(), "--to-start"]).await;
    assert!(run.done().contains("3 offsets are read again") && run.done().contains("--yes"), "{run:?}");
    let topic = fixture.topic.name();
    let planned =
        fixture.cli.json(["progress", "reset", CONSUMER, "--topic", topic, "--to-start", "--json"]).await;
    let partition = &planned["partitions"][0];
    assert_eq!((&planned["changed"], &partition["next_now"]), (&false.into(), &3.into()), "{planned}");
    assert_eq!(fixture.next().await, 3);
}

#[tokio::test]
async fn a_running_worker_resumes_at_the_reset_offset() {
    let fixture = ResetFixture::new(5).await;
    let mut worker = fixture.start();
    worker.until_done(5).await;
    let topic = fixture.topic.name();
    let reset = ["progress", "reset", CONSUMER, "--topic", topic, "--partition", "0", "--to", "2", "--yes"];
    fixture.cli.run(reset).await.done();
    fixture.produce(1).await;
    assert_eq!(started(&mut worker).await, 2);
    let again = offsets(&worker.until_done(4).await);
    assert_eq!(again, [(2, Duplicate), (3, Duplicate), (4, Duplicate), (5, Applied)]);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_reset_to_the_end_skips_what_kafka_would_still_deliver() {
    let fixture = ResetFixture::new(2).await;
    let mut worker = fixture.start();
    worker.until_done(2).await;
    worker.stop().await.expect("a clean stop");
    fixture.produce(3).await;
    let topic = fixture.topic.name();
    fixture.cli.run(["progress", "reset", CONSUMER, "--topic", topic, "--to-end", "--yes"]).await.done();
    let mut worker = fixture.start();
    assert_eq!(started(&mut worker).await, 5);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn the_suggested_reset_resumes_after_lost_records() {
    let fixture = ResetFixture::new(2).await;
    let mut worker = fixture.start();
    worker.until_done(2).await;
    worker.stop().await.expect("a clean stop");
    fixture.produce(4).await;
    fixture.topic.delete_records_before(0, 5).await;
    let mut worker = fixture.start();
    let reason = refused(&mut worker).await;
    fixture.cli.paste(&reason, "handstamp progress reset", "--yes").await.done();
    assert_eq!(started(&mut worker).await, 5);
    assert_eq!(offsets(&worker.until_done(1).await), [(5, Applied)]);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn the_suggested_reset_resumes_after_unknown_progress() {
    let fixture = ResetFixture::new(4).await;
    fixture.topic.commit_offset(&fixture.group, 0, 3).await;
    let mut worker = fixture.start();
    let reason = refused(&mut worker).await;
    fixture.cli.paste(&reason, "handstamp progress adopt", "--yes").await.done();
    assert_eq!(started(&mut worker).await, 3);
    assert_eq!(offsets(&worker.until_done(1).await), [(3, Applied)]);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn the_suggested_reset_rereads_a_recreated_topic() {
    let fixture = ResetFixture::new(2).await;
    let mut worker = fixture.start();
    worker.until_done(2).await;
    worker.stop().await.expect("a clean stop");
    fixture.topic.recreate(1).await;
    fixture.produce(1).await;
    let mut worker = fixture.start();
    let reason = refused(&mut worker).await;
    fixture.cli.paste(&reason, "handstamp progress reset", "--yes").await.done();
    assert_eq!(started(&mut worker).await, 0);
    assert_eq!(offsets(&worker.until_done(1).await), [(0, Applied)]);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn adopting_requires_yes() {
    let fixture = ResetFixture::new(4).await;
    fixture.topic.commit_offset(&fixture.group, 0, 3).await;
    register(fixture.database.pool(), r#"header("event_id")"#, &fixture.group, fixture.topic.name())
        .await
        .expect("it is new");
    let topic = fixture.topic.name();
    let preview = async || {
        let run = fixture.cli.run(["progress", "adopt", CONSUMER, "--topic", topic]).await;
        assert!(run.refused().contains("add --yes") && run.stdout.contains("new offset"), "{run:?}");
    };
    preview().await;
    assert_eq!(fixture.cli.json(["progress", "list", "--json"]).await, serde_json::json!([]));

    fixture.cli.run(["progress", "reset", CONSUMER, "--topic", topic, "--to-start", "--yes"]).await.done();
    preview().await;
    assert_eq!(fixture.next().await, 0);
    fixture.cli.run(["progress", "adopt", CONSUMER, "--topic", topic, "--yes"]).await.done();
    assert_eq!(fixture.next().await, 3);
}

#[tokio::test]
async fn an_out_of_range_offset_is_refused_with_the_range() {
    let fixture = ResetFixture::new(4).await;
    let topic = fixture.topic.name();
    register(fixture.database.pool(), "position", &fixture.group, topic).await.expect("it is new");
    let run = fixture.cli.run(["progress", "reset", CONSUMER, "--topic", topic, "--to", "9", "--yes"]).await;
    assert!(run.refused().contains("0..4"), "{run:?}");
}

/// Kafka says where the partitions end: all was read, so what is old may go, until there is one that nobody has read.
#[tokio::test]
async fn prune_waits_for_partitions_that_kafka_reports() {
    let fixture = ResetFixture::new(2).await;
    let mut worker = fixture.start();
    worker.until_done(2).await;
    worker.until_committed(0, 2).await;
    worker.stop().await.expect("a clean stop");
    let aged =
        sqlx::query("UPDATE handstamp.inbox SET at = at - 30 * 86400").execute(fixture.database.pool());
    aged.await.expect("the server answers");
    let prune = ["prune", CONSUMER, "--older-than", "8d"];
    let dry = fixture.cli.run(["prune", CONSUMER, "--older-than", "8d", "--dry-run"]).await;
    assert!(dry.done().contains(&format!("{}[0], last caught up at", fixture.topic.name())), "{dry:?}");
    fixture.topic.create_partitions(2).await;
    let run = fixture.cli.run(prune).await;
    assert!(run.done().contains(&format!("{}[1], not known", fixture.topic.name())), "{run:?}");
    let kept: i64 = sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox")
        .fetch_one(fixture.database.pool())
        .await
        .expect("it is counted");
    assert_eq!(kept, 2);
    let both = ["progress", "reset", CONSUMER, "--topic", fixture.topic.name(), "--to", "1", "--yes"];
    let both = fixture.cli.run(both).await;
    assert!(both.refused().contains("2 partitions") && both.refused().contains("--partition"), "{both:?}");
}
