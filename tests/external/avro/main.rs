//! `format = avro`, with bytes from Confluent's serializers.

mod server;

use std::process::Command;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::ensure;
use handstamp::Disposition::{Applied, Duplicate, Filtered, Parked, Stale, Stored};
use handstamp::{
    BoxError, FailureKind, Inbox, Json, Kafka, Message, MessageKey, Notice, SchemaRegistry, Worker,
    WorkerBuilder, apply, idempotent, stored_result,
};
use handstamp_core::format::Datum;
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;
use handstamp_tests::{Record, Running, TestDatabase, TestTopic, eventually, kafka_brokers, unique};
use serde_json::{Value, json};
use sqlx::{PgPool, Postgres};

use self::server::{DOWN, INVALID_DEFAULTS, PROTOBUF, RENAMED, Server, UNION, java_samples};

const SOON: Duration = Duration::from_mins(1);
const AMOUNT: i64 = (1 << 53) + 1;

#[derive(serde::Deserialize)]
struct Deposit {
    #[serde(alias = "cents")]
    amount: i64,
    #[serde(default)]
    note: String,
}

macro_rules! handler {
    ($name:ident, $($option:tt)*) => {
        #[idempotent(consumer = "deposits", attempts = 1, retry_for = off, breaker = off, $($option)*)]
        async fn $name(Json(deposit): Json<Deposit>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
            Ok(inbox.store_result(&(deposit.amount, deposit.note)).await?)
        }
    };
}

/// Gives a test its own server and schema cache.
macro_rules! registry {
    () => {
        static SERVER: LazyLock<Arc<Server>> = LazyLock::new(|| Server::start().unwrap());
        static REGISTRY: LazyLock<SchemaRegistry> = LazyLock::new(|| SERVER.client());
    };
}

fn sample(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/../producers/samples/{name}.bin", env!("CARGO_MANIFEST_DIR"))).expect(name)
}

/// Frames the sample `avro` as a branch of the schema [`UNION`].
fn in_union(branch: u8) -> Vec<u8> {
    [&[0, 0, 0, 0, UNION, 2 * branch], &sample("avro")[5..]].concat()
}

fn message(payload: impl AsRef<[u8]>) -> Message {
    Message::builder().payload(payload).build()
}

async fn database() -> TestDatabase {
    TestDatabase::with_inbox().await
}

fn worker(pool: &PgPool) -> WorkerBuilder<Postgres, ()> {
    Worker::builder(pool.clone()).kafka(Kafka::new(kafka_brokers())).group_prefix(&*unique("avro"))
}

async fn decode(registry: &SchemaRegistry, payload: &[u8]) -> anyhow::Result<Result<Value, String>> {
    let schema_id = u32::from_be_bytes(payload[1..5].try_into()?);
    let datum = Datum { schema_id, bytes: &payload[5..], tagged: false, is_key: false };
    let json = registry.checked()?.to_json(datum).await?;
    Ok(json.map(|json| serde_json::from_slice(&json).expect("the output is JSON")))
}

/// Ends an outage after the client has failed three more times.
async fn recover(server: &Server) {
    let target = server.requests() + 3;
    eventually(SOON, async || {
        ensure!(server.requests() >= target);
        Ok(())
    })
    .await;
    server.set_status(200);
}

#[tokio::test]
async fn one_handler_reads_every_writer_schema_and_fetches_each_once() {
    registry!();
    handler!(credit, key = json("/id"), format = avro(json_string, registry = REGISTRY));
    let database = database().await;
    for (name, expected) in [("avro", (AMOUNT, "café".to_owned())), ("avro_old", (5, String::new()))] {
        let event = message(sample(name));
        assert_eq!(apply::<credit>(database.pool(), &event).await.unwrap(), Applied);
        assert_eq!(stored_result::<credit, _>(database.pool(), &event).await.unwrap(), Some(expected));
    }
    for name in ["avro", "avro_reordered", "avro_string", "json_schema", "connect_bare"] {
        assert_eq!(
            apply::<credit>(database.pool(), &message(sample(name))).await.unwrap(),
            Duplicate,
            "{name}"
        );
    }
    assert_eq!(Consumer::of::<credit>(&()).stored_key_alone(&message(sample("avro"))).unwrap(), b"\x02e1");
    assert_eq!(SERVER.requests(), 5);
}

#[tokio::test]
async fn a_queue_message_at_its_delivery_limit_is_saved_without_the_registry() {
    registry!();
    handler!(credit, key = json("/id"), format = avro(registry = REGISTRY));
    let (database, consumer) = (database().await, Consumer::of::<credit>(&()));
    SERVER.set_status(DOWN);
    consumer.apply(&Connections::of(database.pool()), &message(sample("connect_bare"))).await.unwrap();
    let task = Task::Park { reason: Reason::Failed, error: "delivery limit".into(), attempts: 1 };
    let batch = Batch { task, origin: Origin::Queue("deposits".into()), ..Batch::direct() };
    let (connections, never) = (Connections::of(database.pool()), Box::pin(std::future::pending()));
    let done = consumer.run(&connections, &[&message(sample("avro_old"))], &batch, never).await.unwrap();
    assert_eq!(done.dispositions, [Parked]);
}

#[tokio::test]
async fn logical_types_and_references_map_to_json() {
    registry!();
    let expected = json!({
        "id": "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
        "raw_id": "a6e4EJ2tEdGAtADAT9QwyA==",
        "total": { "value": "-12345678901234567890.05", "currency": "EUR" },
        "fees": { "wire": { "value": "0.05", "currency": "USD" } },
        "at": 1_738_166_400_000_000_i64,
        "day": 2,
        "rates": [0.1, null, "NaN"],
        "live": true,
    });
    assert_eq!(decode(&REGISTRY, &sample("avro_types")).await.unwrap(), Ok(expected));
    assert_eq!(
        decode(&REGISTRY, &sample("avro_recursive")).await.unwrap(),
        Ok(json!({ "next": { "next": null } }))
    );
}

#[tokio::test]
async fn union_branches_with_equal_fields_are_different_events() {
    #[derive(serde::Deserialize)]
    #[serde(tag = "$type")]
    enum Entry {
        #[serde(rename = "bank.Deposit")]
        Deposit { amount: i64 },
        #[serde(rename = "bank.Refund")]
        Refund { amount: i64 },
    }
    #[derive(serde::Deserialize)]
    struct Posting {
        entry: Entry,
    }
    #[idempotent(consumer = "postings", key = json("/id"), format = avro(registry = REGISTRY))]
    async fn post(Json(posting): Json<Posting>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
        let change = match posting.entry {
            Entry::Deposit { amount } => amount,
            Entry::Refund { amount } => -amount,
        };
        Ok(inbox.store_result(&change).await?)
    }
    registry!();
    let database = database().await;
    let [deposit, refund] = ["avro_union_deposit", "avro_union_refund"].map(|name| message(sample(name)));
    assert_eq!(apply::<post>(database.pool(), &refund).await.unwrap(), Applied);
    assert_eq!(stored_result::<post, _>(database.pool(), &refund).await.unwrap(), Some(-AMOUNT));
    assert_eq!(apply::<post>(database.pool(), &deposit).await.unwrap(), Parked);
}

#[tokio::test]
async fn tagged_tells_record_types_with_equal_fields_apart() {
    registry!();
    handler!(any, key = json("/id"), format = avro(tagged, registry = REGISTRY));
    handler!(
        deposits,
        key = json("/id"),
        format = avro(tagged, registry = REGISTRY),
        when = json("/$type") == "bank.Deposit"
    );
    let database = database().await;
    let [deposit, refund] = ["avro", "avro_refund"].map(|name| message(sample(name)));
    assert_eq!(apply::<deposits>(database.pool(), &refund).await.unwrap(), Filtered);
    assert_eq!(apply::<deposits>(database.pool(), &deposit).await.unwrap(), Applied);
    assert_eq!(apply::<any>(database.pool(), &refund).await.unwrap(), Parked);
}

#[tokio::test]
async fn a_second_record_type_with_equal_fields_is_parked() {
    registry!();
    handler!(credit, key = header("id"), format = avro(registry = REGISTRY));
    let database = database().await;
    let deposits = [sample("avro"), sample("avro_reordered"), in_union(0)].map(|payload| (payload, Applied));
    let refunds = [vec![in_union(1)], vec![sample("avro_refund"); 10]].concat();
    let refunds = refunds.into_iter().map(|payload| (payload, Parked));
    for (id, (payload, expected)) in deposits.into_iter().chain(refunds).enumerate() {
        let event = Message::builder().header("id", id.to_string()).payload(payload).build();
        assert_eq!(apply::<credit>(database.pool(), &event).await.unwrap(), expected, "{id}");
    }
    let letters = handstamp_inbox::dead_letters::list(database.pool(), None, false, 1).await.unwrap();
    let cause = "is `bank.Refund`, but this handler first took `bank.Deposit`; set `format = avro(tagged)`";
    assert!(letters[0].error.contains(cause), "{}", letters[0].error);
}

#[tokio::test]
async fn an_alias_renames_a_record_once() {
    registry!();
    handler!(credit, key = header("id"), format = avro(registry = REGISTRY));
    let [renamed, twice, sibling] =
        RENAMED.map(|(id, ..)| [&[0, 0, 0, 0, id], &sample("avro")[5..]].concat());
    let (original, refund) = (sample("avro"), sample("avro_refund"));
    for versions in [[&original, &renamed, &twice], [&twice, &renamed, &original]] {
        let (database, consumer) = (database().await, Consumer::of::<credit>(&()));
        handstamp_inbox::consumers::register(database.pool(), &consumer.registration(None, &[]))
            .await
            .unwrap();
        let cases = versions
            .map(|payload| (payload, Applied))
            .into_iter()
            .chain([(&refund, Parked), (&sibling, Parked)]);
        for (id, (payload, expected)) in cases.enumerate() {
            let event = Message::builder().header("id", id.to_string()).payload(payload).build();
            let (connections, batch) = (Connections::of(database.pool()), Batch::direct());
            let done = consumer.run(&connections, &[&event], &batch, Box::pin(std::future::pending())).await;
            assert_eq!(done.unwrap().dispositions, [expected], "{id}");
        }
        let letters = handstamp_inbox::dead_letters::list(database.pool(), None, false, 1).await.unwrap();
        assert!(
            letters[0].error.contains(r#"|| json("/$type") == "ledger.Deposit""#),
            "{}",
            letters[0].error
        );
    }
}

#[tokio::test]
async fn a_union_is_checked_unless_the_handler_reads_its_type() {
    registry!();
    handler!(blind, key = header("id"), format = avro(registry = REGISTRY));
    handler!(
        either,
        key = header("id"),
        format = avro(registry = REGISTRY),
        when = json("/$type") != "bank.Fee"
    );
    let [deposit, refund] = [0, 1]
        .map(|branch| Message::builder().header("id", branch.to_string()).payload(in_union(branch)).build());
    let database = database().await;
    assert_eq!(apply::<blind>(database.pool(), &deposit).await.unwrap(), Applied);
    assert_eq!(apply::<blind>(database.pool(), &refund).await.unwrap(), Parked);
    assert_eq!(apply::<either>(database.pool(), &refund).await.unwrap(), Applied);
}

#[tokio::test]
async fn adding_tagged_applies_no_event_again() {
    registry!();
    handler!(before, key = json("/id"), format = avro(registry = REGISTRY));
    handler!(after, key = json("/id"), format = avro(tagged, registry = REGISTRY));
    let database = database().await;
    let [original, reordered] = ["avro", "avro_reordered"].map(|name| message(sample(name)));
    assert_eq!(apply::<before>(database.pool(), &original).await.unwrap(), Applied);
    assert_eq!(apply::<after>(database.pool(), &original).await.unwrap(), Duplicate);
    // The stored canonical hash has no `$type`, so only the raw hash can match.
    assert_eq!(apply::<after>(database.pool(), &reordered).await.unwrap(), Parked);
}

#[tokio::test]
async fn a_writer_schemas_defaults_are_ignored() {
    registry!();
    let mut payload = sample("avro");
    payload[4] = INVALID_DEFAULTS;
    let expected = json!({ "id": "e1", "amount": AMOUNT, "note": { "default": "café" } });
    assert_eq!(decode(&REGISTRY, &payload).await.unwrap(), Ok(expected));
}

#[tokio::test]
async fn data_that_java_reads_is_read_with_its_own_names() {
    registry!();
    #[idempotent(consumer = "java", key = header("id"), format = avro(tagged, registry = REGISTRY))]
    async fn keep(Json(event): Json<Value>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
        Ok(inbox.store_result(&event).await?)
    }
    let id = "30313233-3435-3637-3839-616263646566";
    let expected = json!({
        "namespace": { "$type": "shop-db.public.orders.Envelope", "before": null, "after": { "id": 7 } },
        "names": {
            "$type": "a..b$.2024 Größe",
            "order-id": 1,
            "order_id": 2,
            "_x_order_2d_id": { "_x_a": 3 },
            "1st.état": "in-progress",
        },
        "uuids": {
            "$type": "Ids",
            "texts": ["", "N/A", "6ba7b810-9dad-11d1-80b4-00c04fd430c8"],
            "bytes": ["YWJj", id],
            "fixed": id,
            "again": id,
        },
        "null_namespace": { "$type": "bank.Failure", "first": { "value": 1 }, "second": [{ "value": 2 }] },
    });
    let (database, mut read) = (database().await, json!({}));
    for (name, (_, payload)) in java_samples().unwrap() {
        decode(&REGISTRY, &payload).await.unwrap().expect(&name);
        let event = Message::builder().header("id", &name).payload(payload).build();
        assert_eq!(apply::<keep>(database.pool(), &event).await.unwrap(), Applied, "{name}");
        read[name] = stored_result::<keep, Value>(database.pool(), &event).await.unwrap().unwrap();
    }
    assert_eq!(read, expected);
}

#[tokio::test]
async fn compressed_avro_is_the_same_event() {
    registry!();
    handler!(credit, key = json("/id"), format = avro(registry = REGISTRY));
    let database = database().await;
    let compressed =
        Message::builder().header("content-encoding", "gzip").payload(sample("gzip_avro")).build();
    assert_eq!(apply::<credit>(database.pool(), &compressed).await.unwrap(), Applied);
    assert_eq!(apply::<credit>(database.pool(), &message(sample("avro"))).await.unwrap(), Duplicate);
}

#[tokio::test]
async fn a_worker_reads_the_key_of_a_tombstone_after_a_registry_outage() {
    registry!();
    #[idempotent(consumer = "rows", key = header("id"), format = avro(registry = REGISTRY))]
    async fn change(
        MessageKey(key): MessageKey<Value>,
        row: Option<Json<Deposit>>,
        inbox: &mut Inbox<Postgres>,
    ) -> Result<(), BoxError> {
        Ok(inbox.store_result(&json!([key, row.map(|Json(row)| row.amount)])).await?)
    }
    let (database, topic) = (database().await, TestTopic::create(1).await);
    let records =
        [Record::tombstone().header("id", "delete"), Record::new(sample("avro")).header("id", "insert")];
    topic.produce_all(records.map(|record| record.key(sample("key")))).await;
    SERVER.set_status(DOWN);
    let mut running = Running::start(worker(database.pool()).consume::<change>(topic.name()));
    recover(&SERVER).await;
    assert!(running.until_done(2).await.iter().all(|(_, outcome)| *outcome == Applied));
    running.stop().await.unwrap();
    let tombstone = Message::builder().header("id", "delete").build();
    let row = Message::builder().header("id", "insert").payload(sample("avro")).build();
    for (event, amount) in [(tombstone, None), (row, Some(AMOUNT))] {
        let result = stored_result::<change, Value>(database.pool(), &event).await.unwrap();
        assert_eq!(result, Some(json!([{ "id": 7 }, amount])));
    }
}

fn keyed(key: impl AsRef<[u8]>, id: &str, amount: i64) -> Message {
    Message::builder().key(key).payload(json!({ "id": id, "amount": amount }).to_string()).build()
}

#[tokio::test]
async fn a_pointer_into_the_message_key_does_not_depend_on_its_schema() {
    registry!();
    handler!(by_field, key = message_key("/id"), format = avro(registry = REGISTRY));
    handler!(whole, key = message_key(""), format = avro(registry = REGISTRY));
    let database = database().await;
    for (key, expected) in
        [(sample("key"), Applied), (sample("key_widened"), Duplicate), (vec![0, 0, 0, 0, 99], Parked)]
    {
        assert_eq!(apply::<by_field>(database.pool(), &keyed(key, "e1", 5)).await.unwrap(), expected);
    }
    let result = stored_result::<by_field, _>(database.pool(), &keyed(sample("key"), "e1", 5)).await.unwrap();
    assert_eq!(result, Some((5, String::new())));
    for (name, expected) in [("key_string", Some("7")), ("key_bytes", None)] {
        drop(decode(&REGISTRY, &sample(name)).await.unwrap());
        assert_eq!(Consumer::of::<whole>(&()).logged_key(&keyed(sample(name), "e1", 5)).as_deref(), expected);
    }
    let error = Consumer::of::<whole>(&()).unreadable(&keyed(sample("key_bytes"), "e1", 5)).unwrap();
    assert!(error.contains("use `Message::key`"), "{error}");
}

#[tokio::test]
async fn versions_follow_a_row_across_key_schemas() {
    registry!();
    handler!(
        latest,
        key = json("/id"),
        format = avro(registry = REGISTRY),
        newer(json("/amount"), per = message_key("/id"), equal = skip)
    );
    let database = database().await;
    assert_eq!(apply::<latest>(database.pool(), &keyed(sample("key"), "e2", 2)).await.unwrap(), Applied);
    assert_eq!(
        apply::<latest>(database.pool(), &keyed(sample("key_widened"), "e1", 1)).await.unwrap(),
        Stale
    );
}

#[tokio::test]
async fn message_key_without_a_pointer_keeps_its_bytes_and_needs_no_registry() {
    registry!();
    handler!(credit, key = message_key, format = avro(registry = REGISTRY));
    let (database, event) = (database().await, keyed(sample("key"), "e1", 5));
    SERVER.set_status(DOWN);
    assert_eq!(apply::<credit>(database.pool(), &event).await.unwrap(), Applied);
    let stored = Consumer::of::<credit>(&()).stored_key_alone(&event).unwrap();
    assert_eq!((&stored[1..], SERVER.requests()), (&sample("key")[..], 0));
}

#[tokio::test]
async fn damaged_data_is_never_an_outage() {
    registry!();
    let whole = sample("avro_types");
    for at in 5..whole.len() {
        assert!(decode(&REGISTRY, &whole[..at]).await.unwrap().is_err(), "cut at {at}");
        for byte in [0, 1, 2, 0x7e, 0x80, 0xff] {
            let mut damaged = whole.clone();
            damaged[at] = byte;
            assert!(decode(&REGISTRY, &damaged).await.is_ok());
        }
    }
}

#[tokio::test]
async fn a_bad_message_is_parked_whole_with_its_cause() {
    registry!();
    handler!(credit, key = json("/id"), format = avro(registry = REGISTRY));
    let database = database().await;
    for (payload, cause) in [
        (vec![0, 0, 0, 0, 99, 2], "schema id 99: not in the schema registry"),
        (vec![0, 255, 0, 0, 0, 2], "out of range"),
        (sample("avro")[5..].to_vec(), "no schema-registry frame"),
        ([sample("avro"), vec![0, 0]].concat(), "2 trailing bytes"),
        ([&sample("avro_recursive")[..5], &vec![2; 100_000]].concat(), "recursion"),
        (sample("protobuf_int64"), "Protobuf, not Avro"),
        ([&[0; 4], &sample("avro")[..]].concat(), "Apicurio's frame"),
        (sample("gzip_avro"), "`content-encoding: gzip`"),
        (sample("key_bytes"), "take `Payload`"),
        (sample("avro_string"), "`format = avro(json_string)`"),
    ] {
        assert_eq!(apply::<credit>(database.pool(), &message(&payload)).await.unwrap(), Parked);
        let query = sqlx::query_scalar("SELECT error FROM handstamp.dead_letters WHERE payload = $1");
        let error: String = query.bind(payload).fetch_one(database.pool()).await.unwrap();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn any_other_registry_failure_is_an_outage() {
    let server = Server::start().unwrap();
    let untrusting = SchemaRegistry::new(server.url.replace("//", "//user:secret@"));
    let mut cases =
        vec![(200, untrusting, "certificate"), (200, server.client().basic_auth("user", "old"), "401")];
    cases.extend([DOWN, 403, 404, 429, 500, 503].map(|status| (status, server.client(), "is unavailable")));
    for (status, client, cause) in cases {
        server.set_status(status);
        let error = decode(&client, &sample("avro")).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !format!("{error} {client:?}").contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_worker_waits_for_the_registry_and_parks_nothing() {
    registry!();
    handler!(credit, key = json("/id"), format = avro(registry = REGISTRY), on_stuck = park);
    let (database, topic) = (database().await, TestTopic::create(1).await);
    SERVER.set_status(DOWN);
    let failure = apply::<credit>(database.pool(), &message(sample("avro"))).await.unwrap_err();
    assert!(failure.kind() == FailureKind::Cancelled && failure.to_string().contains("schema registry"));

    topic.produce_all(["avro", "avro_reordered", "avro_old"].map(|name| Record::new(sample(name)))).await;
    let builder = worker(database.pool()).consume::<credit>(topic.name());
    let (health, mut running) = (builder.health(), Running::start(builder));
    recover(&SERVER).await;
    let warnings = health.report().warnings;
    assert!(
        warnings.iter().any(|warning| warning.to_string().contains("registry is unavailable")),
        "{warnings:?}"
    );
    let outcomes: Vec<_> = running.until_done(3).await.into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [Applied, Duplicate, Applied]);
    assert!(
        !running
            .heard()
            .iter()
            .any(|notice| matches!(notice, Notice::Failed { kind: FailureKind::Environment, .. }))
    );
    running.stop().await.unwrap();
}

#[tokio::test]
async fn replays_and_stored_messages_wait_for_the_registry() {
    registry!();
    handler!(undeclared, key = header("id"));
    handler!(credit, key = header("id"), format = avro(registry = REGISTRY), mode = stored);
    let (database, topic) = (database().await, TestTopic::create(1).await);
    let pool = database.pool();
    for id in ["replayed", "stored"] {
        let event = Message::builder().header("id", id).payload(sample("avro")).build();
        assert_eq!(apply::<undeclared>(pool, &event).await.unwrap(), Parked);
    }
    replays::request(pool, &Selection { consumer: Some("deposits".into()), ..Selection::default() })
        .await
        .unwrap();
    // As if a worker had stored the second message and then restarted with an empty schema cache.
    let store = "UPDATE handstamp.dead_letters SET reason = 'stored', attempts = 0 WHERE id = 2";
    assert_eq!(sqlx::query(store).execute(pool).await.unwrap().rows_affected(), 1);

    SERVER.set_status(503);
    let mut running = Running::start(worker(pool).consume::<credit>(topic.name()));
    recover(&SERVER).await;
    topic.produce(Record::new(sample("avro_old")).header("id", "new")).await;
    assert_eq!(running.until_done(1).await[0].1, Stored);
    eventually(SOON, async || {
        let applied: i64 =
            sqlx::query_scalar("SELECT count(*) FROM handstamp.results").fetch_one(pool).await?;
        ensure!(applied == 3, "{applied} applied");
        Ok(())
    })
    .await;
    running.stop().await.unwrap();
}

#[tokio::test]
async fn invalid_settings_stop_the_worker_at_startup() {
    static REGISTRY: LazyLock<SchemaRegistry> = LazyLock::new(|| SchemaRegistry::new("no scheme"));
    handler!(credit, key = json("/id"), format = avro(registry = REGISTRY));
    let (database, topic) = (database().await, TestTopic::create(1).await);
    let error =
        Running::start(worker(database.pool()).consume::<credit>(topic.name())).ended().await.unwrap_err();
    assert!(error.to_string().contains("invalid schema registry configuration"), "{error}");
}

/// Runs itself in a child process, because a test cannot safely change its own environment.
#[tokio::test]
async fn the_environment_configures_the_default_registry() {
    handler!(credit, key = json("/id"), format = avro);
    if std::env::var_os("AVRO_TEST_CHILD").is_some() {
        let database = database().await;
        return assert_eq!(
            apply::<credit>(database.pool(), &message(sample("avro"))).await.unwrap(),
            Applied
        );
    }
    assert_eq!(run_with_registry("the_environment_configures"), 1);
}

#[tokio::test]
async fn a_protobuf_type_is_known_by_its_name() {
    #[idempotent(consumer = "deposits", key = header("event_id"))]
    #[expect(clippy::unused_async, reason = "handlers must be async")]
    async fn credit(_deposit: handstamp::Protobuf<()>, _inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
        Ok(())
    }
    if std::env::var_os("AVRO_TEST_CHILD").is_none() {
        return assert_eq!(run_with_registry("a_protobuf_type_is_known"), 3);
    }
    let (database, [old, new], unknown) = (database().await, PROTOBUF, 95);
    let (first, second, nested) = (&[0][..], &[2, 2][..], &[4, 2, 0][..]);
    let cases = [
        (old, first, Applied),
        (new, first, Parked),
        (new, second, Applied),
        (new, nested, Parked),
        (old, first, Applied),
        (unknown, first, Applied),
    ];
    for (id, (schema, index, expected)) in cases.into_iter().enumerate() {
        let message = Message::builder().header("event_id", id.to_string());
        let message = message.payload([&[0, 0, 0, 0, schema], index].concat()).build();
        assert_eq!(apply::<credit>(database.pool(), &message).await.unwrap(), expected, "{id}");
    }
    let letters = handstamp_inbox::dead_letters::list(database.pool(), None, false, 9).await.unwrap();
    assert!(letters[0].error.contains("`bank.Deposit.Line`") && letters[1].error.contains("`bank.Refund`"));
}

/// Runs a test in a process whose environment names a registry. Returns how many requests that got.
fn run_with_registry(test: &str) -> usize {
    let (server, file) = (Server::start().unwrap(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, &server.certificate).unwrap();
    let output = Command::new(std::env::current_exe().unwrap())
        .arg(test)
        .envs([("AVRO_TEST_CHILD", "1"), ("SCHEMA_REGISTRY_URL", &server.url)])
        .envs([("SCHEMA_REGISTRY_USERNAME", "user"), ("SCHEMA_REGISTRY_PASSWORD", "secret\n")])
        .env("SCHEMA_REGISTRY_CA_FILE", file.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    server.requests()
}
