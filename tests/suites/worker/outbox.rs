//! Published events reach Kafka after the commit, in order, and once unless a send has an unknown outcome.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use handstamp::Disposition::{Applied, Parked};
use handstamp::{BoxError, EventId, Inbox, State, WorkerBuilder, idempotent, reject};
use handstamp_tests::{Record, Running, TestTopic, eventually, kafka_brokers, reached, unique};
use sqlx::{Connection as _, Postgres};

use crate::fixture::{SOON, WorkerFixture, count, event, events};

/// Two invoices for each order, of one customer.
#[idempotent(consumer = "invoices", key = header("event_id"))]
async fn invoice(
    EventId(order): EventId,
    State(topic): State<Arc<str>>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    for number in 0..2 {
        let record = handstamp::Record::to(&*topic).key("customer-7").header("part", number.to_string());
        inbox.publish(record.payload(order.as_bytes())).await?;
    }
    if order.starts_with("reject") { Err(reject("no").into()) } else { Ok(()) }
}

fn worker(fixture: &WorkerFixture, topic: &TestTopic) -> WorkerBuilder<Postgres, Arc<str>> {
    fixture.worker().state(Arc::from(topic.name())).consume::<invoice>(fixture.topic.name())
}

fn text(bytes: Option<&Vec<u8>>) -> String {
    String::from_utf8(bytes.cloned().unwrap_or_default()).expect("it was text")
}

fn orders(invoices: &[Record]) -> Vec<String> {
    invoices.iter().map(|invoice| text(invoice.payload.as_ref())).collect()
}

/// Waits for so many records, and then a moment longer for one too many.
async fn read(topic: &TestTopic, count: usize) -> Vec<Record> {
    eventually(SOON, async || {
        let there = topic.read_all().await.len();
        reached(there.min(count), count)
    })
    .await;
    topic.read_all().await
}

async fn left(fixture: &WorkerFixture) -> i64 {
    let left = sqlx::query_scalar("SELECT count(*) FROM handstamp.outbox");
    left.fetch_one(&mut fixture.connect().await).await.expect("the server answers")
}

#[tokio::test]
async fn committed_events_reach_kafka_in_order() {
    let (fixture, invoices) = (WorkerFixture::new(1).await, TestTopic::create(3).await);
    let sent = (0..40).map(|number| event(&format!("order-{number:02}")));
    fixture.topic.produce_all(sent.chain([event("reject-1")])).await;
    let mut running = Running::start(worker(&fixture, &invoices));
    let done = running.until_done(41).await;
    assert_eq!((count(&done, Applied), count(&done, Parked)), (40, 1));
    let published = read(&invoices, 80).await;
    running.stop().await.expect("a clean stop");
    let expected: Vec<_> = (0..80).map(|part| format!("order-{:02}", part / 2)).collect();
    assert_eq!(orders(&published), expected);
    let parts = published.iter().map(|invoice| text(invoice.headers[1].1.as_ref()));
    assert!(parts.eq((0..80).map(|part| (part % 2).to_string())));
    let ids: std::collections::BTreeSet<_> =
        published.iter().map(|invoice| invoice.headers[0].clone()).collect();
    assert!(ids.len() == 80 && ids.iter().all(|(name, _)| name == b"event_id"), "{ids:?}");
    assert_eq!(left(&fixture).await, 0);
}

#[tokio::test]
async fn two_relays_do_not_publish_an_event_twice() {
    let (fixture, invoices) = (WorkerFixture::new(4).await, TestTopic::create(1).await);
    fixture.topic.produce_all(events(200)).await;
    let (one, other) =
        (Running::start(worker(&fixture, &invoices)), Running::start(worker(&fixture, &invoices)));
    let published = read(&invoices, 400).await;
    one.stop().await.expect("a clean stop");
    other.stop().await.expect("a clean stop");
    assert_eq!((published.len(), left(&fixture).await), (400, 0));
    assert_eq!(invoices.read_all().await.len(), 400);
}

#[tokio::test]
async fn c28_a_late_commit_is_relayed_and_blocks_nothing() {
    let (fixture, invoices) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let mut running = Running::start(worker(&fixture, &invoices));
    fixture.topic.produce(event("first")).await;
    running.until_done(1).await;
    // The next events come before and after one whose transaction is still open.
    let mut late = fixture.connect().await;
    let mut open = late.begin().await.expect("a transaction");
    let write = "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, payload, headers)
                 SELECT 7, id, 'late', $1, 'late', '' FROM handstamp.consumers";
    sqlx::query(write).bind(invoices.name()).execute(&mut *open).await.expect("it is written");
    let mut never = fixture.connect().await;
    let mut undone = never.begin().await.expect("a transaction");
    sqlx::query(write).bind(invoices.name()).execute(&mut *undone).await.expect("it is written");
    undone.rollback().await.expect("it is undone");
    fixture.topic.produce(event("second")).await;
    running.until_done(1).await;
    assert_eq!(orders(&read(&invoices, 4).await), ["first", "first", "second", "second"]);
    open.commit().await.expect("it is committed");
    let published = read(&invoices, 5).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(orders(&published), ["first", "first", "second", "second", "late"]);
}

#[tokio::test]
async fn a_refused_event_waits_and_blocks_its_key() {
    let (fixture, other) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let missing = TestTopic::named(&kafka_brokers(), &unique("missing"));
    fixture.topic.produce_all(events(3)).await;
    let mut running = Running::start(worker(&fixture, &missing));
    running.until_done(3).await;
    eventually(SOON, async || {
        let error: Option<String> = sqlx::query_scalar(
            "SELECT error FROM handstamp.outbox WHERE error IS NOT NULL ORDER BY id LIMIT 1",
        )
        .fetch_optional(&mut fixture.connect().await)
        .await?;
        anyhow::ensure!(error.is_some_and(|error| error.contains("does not exist: create it")));
        Ok(())
    })
    .await;
    // Others continue.
    let write = "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, payload, headers)
                 SELECT shard, consumer, 'other', $1, 'other', '' FROM handstamp.outbox LIMIT 1";
    sqlx::query(write).bind(other.name()).execute(&mut fixture.connect().await).await.expect("it is written");
    assert_eq!(orders(&read(&other, 1).await), ["other"]);
    missing.make(1).await;
    let published = read(&missing, 6).await;
    tokio::time::timeout(Duration::from_secs(30), running.stop()).await.expect("soon").expect("a clean stop");
    assert_eq!(orders(&published), ["evt-0", "evt-0", "evt-1", "evt-1", "evt-2", "evt-2"]);
}

#[tokio::test]
async fn a_key_stays_blocked_while_its_refused_event_exists() {
    let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let mut running = Running::start(worker(&fixture, &topic));
    fixture.topic.produce(event("first")).await;
    running.until_done(1).await;
    read(&topic, 2).await;
    // Larger than the client sends.
    let write = "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
                 SELECT 7, c.id, e.name, $1, e.key::bytea, e.payload::bytea, ''
                 FROM handstamp.consumers c, (VALUES ('large', 'a', repeat('x', 2000000)), ('behind', 'a', 'behind'),
                                                     ('other', 'b', 'other')) AS e (name, key, payload)";
    let mut connection = fixture.connect().await;
    sqlx::query(write).bind(topic.name()).execute(&mut connection).await.expect("it is written");
    assert_eq!(orders(&read(&topic, 3).await), ["first", "first", "other"]);
    // Longer than it takes until the large one is tried again.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(topic.read_all().await.len(), 3);
    let dropped =
        sqlx::query("DELETE FROM handstamp.outbox WHERE event_id = 'large'").execute(&mut connection).await;
    assert_eq!(dropped.expect("it is dropped").rows_affected(), 1);
    assert_eq!(orders(&read(&topic, 4).await), ["first", "first", "other", "behind"]);
    running.stop().await.expect("a clean stop");
}

/// Starts a relay, and waits until it has sent its first two events to `topic`.
async fn warm_relay(fixture: &WorkerFixture, topic: &TestTopic) -> Running {
    let running = Running::start(worker(fixture, topic));
    fixture.topic.produce(event("first")).await;
    read(topic, 2).await;
    running
}

#[tokio::test]
async fn an_event_with_a_long_topic_blocks_only_itself() {
    let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let running = warm_relay(&fixture, &topic).await;
    // The topics do not compress, and have about 4 kB and 1 MB.
    let write = "SELECT handstamp.publish(CASE WHEN n IN (128, 32000) THEN
                     (SELECT string_agg(md5(part::text), '') FROM generate_series(1, n) AS part) ELSE $1 END, n::text)
                 FROM (SELECT generate_series(0, 200) UNION ALL SELECT 32000) AS events (n)";
    sqlx::query(write).bind(topic.name()).execute(fixture.database.pool()).await.expect("they are written");
    eventually(SOON, async || reached(left(&fixture).await, 2)).await;
    eventually(SOON, async || {
        let refused =
            "SELECT count(*) FROM handstamp.outbox WHERE retry_at IS NOT NULL AND length(error) < 10000";
        reached(sqlx::query_scalar(refused).fetch_one(fixture.database.pool()).await?, 2_i64)
    })
    .await;
    running.stop().await.expect("a clean stop");
    assert_eq!(topic.read_all().await.len(), 2 + 200);
}

/// Writes events of these sizes to the outbox in one transaction. Each payload begins with its index.
async fn write_events(fixture: &WorkerFixture, topic: &TestTopic, keys: i32, sizes: &[i32]) {
    let write =
        "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
                 SELECT 7, id, 'e' || n, $1, (n % $2)::text::bytea, rpad((n - 1)::text, size)::bytea, ''
                 FROM handstamp.consumers, unnest($3::int4[]) WITH ORDINALITY AS event (size, n) ORDER BY n";
    let write = sqlx::query(write).bind(topic.name()).bind(keys).bind(sizes);
    write.execute(fixture.database.pool()).await.expect("they are written");
}

/// Waits for `count` of those events and returns their indexes, in order of first delivery. The relay repeats events
/// that a slow broker has not acknowledged in time.
async fn indexes(topic: &TestTopic, count: usize) -> Vec<usize> {
    eventually(SOON, async || {
        let mut seen = HashSet::new();
        let delivered = orders(&topic.read_all().await[2..]);
        let indexes = delivered.iter().map(|index| index.trim().parse().expect("a number"));
        let indexes: Vec<usize> = indexes.filter(|index| seen.insert(*index)).collect();
        reached(indexes.len().min(count), count)?;
        Ok(indexes)
    })
    .await
}

#[tokio::test]
async fn a_burst_of_small_events_reaches_a_topic_with_a_low_size_limit_in_order() {
    for (limit, keys) in [("65536", 400), ("10000", 3)] {
        let (fixture, topic) =
            (WorkerFixture::new(1).await, TestTopic::with(1, &[("max.message.bytes", limit)]).await);
        let running = warm_relay(&fixture, &topic).await;
        write_events(&fixture, &topic, keys, &[4_000; 400]).await;
        assert_eq!(indexes(&topic, 400).await, (0..400).collect::<Vec<_>>(), "limit {limit}");
        running.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn every_producer_of_a_relay_soon_uses_new_partitions() {
    let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let running = warm_relay(&fixture, &topic).await;
    topic.create_partitions(2).await;
    // Longer than the refresh interval.
    tokio::time::sleep(Duration::from_secs(15)).await;
    write_events(&fixture, &topic, 20, &[10; 100]).await;
    read(&topic, 102).await;
    let moved: HashSet<_> = topic.read(1).await.into_iter().map(|record| record.key).collect();
    assert!(!moved.is_empty() && topic.read(0).await.iter().all(|record| !moved.contains(&record.key)));
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn events_are_delivered_after_the_size_limit_is_lowered() {
    let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let running = warm_relay(&fixture, &topic).await;
    topic.configure("max.message.bytes", "3000").await;
    write_events(&fixture, &topic, 200, &[2_000; 200]).await;
    let mut delivered = indexes(&topic, 200).await;
    delivered.sort_unstable();
    assert_eq!(delivered, (0..200).collect::<Vec<_>>());
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn an_oversized_event_blocks_only_its_key_until_the_topic_accepts_it() {
    let (fixture, topic) =
        (WorkerFixture::new(1).await, TestTopic::with(1, &[("max.message.bytes", "65536")]).await);
    let running = warm_relay(&fixture, &topic).await;
    write_events(&fixture, &topic, 2, &[100_000, 10, 10, 10, 9_000_000]).await;
    assert_eq!(indexes(&topic, 2).await, [1, 3]);
    topic.configure("max.message.bytes", "10000000").await;
    assert_eq!(indexes(&topic, 5).await, [1, 3, 0, 2, 4]);
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_keyless_event_for_a_compacted_topic_blocks_and_reorders_no_other() {
    const KEYS: usize = 50;
    let (fixture, topic) =
        (WorkerFixture::new(1).await, TestTopic::with(1, &[("cleanup.policy", "compact")]).await);
    let running = warm_relay(&fixture, &topic).await;
    // The events fill several batches, and the first and a later one have an event without a key.
    let write =
        "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
                 SELECT 7, id, 'e' || n, $1, CASE WHEN n NOT IN (10, 120) THEN (n % 50)::text::bytea END,
                        rpad(n::text, 500)::bytea, ''
                 FROM handstamp.consumers, generate_series(0, 201) AS n ORDER BY n";
    sqlx::query(write).bind(topic.name()).execute(fixture.database.pool()).await.expect("they are written");
    let mut delivered = indexes(&topic, 200).await;
    delivered.sort_by_key(|index| index % KEYS);
    assert!(delivered.is_sorted_by_key(|index| (index % KEYS, *index)), "{delivered:?}");
    eventually(SOON, async || {
        let left = "SELECT event_id, error IS NOT NULL FROM handstamp.outbox ORDER BY id";
        let left: Vec<(String, bool)> = sqlx::query_as(left).fetch_all(fixture.database.pool()).await?;
        anyhow::ensure!(left == [("e10".to_owned(), true), ("e120".to_owned(), true)], "{left:?}");
        Ok(())
    })
    .await;
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn no_event_passes_one_of_its_key_that_the_topic_has_begun_to_refuse() {
    let (fixture, topic) = (WorkerFixture::new(1).await, TestTopic::create(1).await);
    let running = warm_relay(&fixture, &topic).await;
    topic.configure("max.message.bytes", "13000").await;
    // The relay still has the former limit. A key's first two events of a turn go alone, and the turns depend on timing. So
    // each key has its refused event at another depth.
    let (mut sizes, refused) = ([6_000; 48], [24, 31, 38]);
    for index in refused {
        sizes[index] = 14_000;
    }
    write_events(&fixture, &topic, 3, &sizes).await;
    let by_key = |mut indexes: Vec<usize>| {
        indexes.sort_by_key(|index| index % 3);
        indexes
    };
    let before: Vec<usize> = (0..48_usize).filter(|&index| index < refused[index % 3]).collect();
    assert_eq!(by_key(indexes(&topic, before.len()).await), by_key(before));
    topic.configure("max.message.bytes", "100000").await;
    assert_eq!(by_key(indexes(&topic, 48).await), by_key((0..48).collect()));
    running.stop().await.expect("a clean stop");
}
