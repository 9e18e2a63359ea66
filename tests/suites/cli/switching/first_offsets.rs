//! A group gets its first offsets, from an operator or a worker.

use handstamp::{EventId, Kafka, Predecessor, Worker, WorkerBuilder, idempotent};
use handstamp_tests::{Running, eventually, kafka_brokers, reached};
use sqlx::{PgConnection, PgPool, Postgres};

use super::{SOON, Shop, event, halt, service};

#[idempotent(consumer = "billing", key = header("event_id"), start_at = latest)]
pub(super) async fn bill_latest(EventId(id): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    service::write("billing", &id, conn).await
}

fn counting_worker(shop: &Shop) -> WorkerBuilder<Postgres, ()> {
    let worker = Worker::builder(shop.database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    worker.group(&*shop.group).consume::<service::count>(shop.topic.name())
}

fn start_with_latest(shop: &Shop) -> Running {
    Running::start(counting_worker(shop).consume::<bill_latest>(shop.topic.name()))
}

/// Returns a shop whose old group has read 20 of 30 events in each of the first `used` of two partitions.
async fn partly_read(used: usize) -> Shop {
    let shop = Shop::new(2).await;
    for (partition, first) in (0..).zip([0, 30]).take(used) {
        shop.topic.produce_all((first..first + 30).map(|number| event(number).partition(partition))).await;
        shop.topic.commit_offset(&shop.group, partition, 20).await;
    }
    shop
}

async fn halted_with_latest(used: usize) -> (Shop, Running) {
    let shop = partly_read(used).await;
    let mut worker = start_with_latest(&shop);
    halt(&mut worker).await;
    (shop, worker)
}

#[tokio::test]
async fn a_reset_says_where_its_neighbour_would_start_and_how_to_prevent_that() {
    // Both handlers get rows on a partition without an offset, even while the other is halted.
    for (used, effect) in
        [(1, "from their start, whatever its `start_at`"), (2, "`latest` means these offsets")]
    {
        let (shop, worker) = halted_with_latest(used).await;
        worker.stop().await.expect("a clean stop");
        let reset = ["progress", "reset", "counters", "--topic", shop.topic.name(), "--to-start", "--yes"];
        let reset = shop.cli.run(reset).await;
        assert!(reset.done().contains(effect), "{reset:?}");
        // After a restore, Kafka's offsets would skip records.
        assert!(reset.done().contains("If it replaces a consumer"), "{reset:?}");
        let by_partition = format!(
            "handstamp progress reset billing --topic {} --partition 0 --to 20 --yes",
            shop.topic.name()
        );
        let printed = reset.done().split('`').find(|part| part.starts_with("handstamp progress adopt"));
        shop.cli.shell(printed.unwrap_or(&by_partition)).await.done();
        assert_only_counters_go_back(&shop, used).await;
    }
}

#[tokio::test]
async fn a_reset_after_adopting_moves_only_its_own_handler() {
    for used in [1, 2] {
        let (shop, worker) = halted_with_latest(used).await;
        worker.stop().await.expect("a clean stop");
        shop.follow_page("progress adopt", "counters").await.done();
        let reset = ["progress", "reset", "counters", "--topic", shop.topic.name(), "--to-start", "--yes"];
        let reset = shop.cli.run(reset).await;
        assert!(!reset.done().contains("shares the group"), "{reset:?}");
        assert_only_counters_go_back(&shop, used).await;
    }
}

async fn assert_only_counters_go_back(shop: &Shop, used: usize) {
    let worker = start_with_latest(shop);
    let ends = "handstamp.progress WHERE next = 30";
    eventually(SOON, async || reached(shop.count(ends).await, 2 * used)).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("effects WHERE handler = 'counters'").await, 30 * used);
    assert_eq!(shop.count("effects WHERE handler = 'billing'").await, 10 * used);
}

#[tokio::test]
async fn a_groups_first_offsets_are_written_all_or_none() {
    for has_neighbour in [true, false] {
        let shop = partly_read(2).await;
        let mut worker =
            if has_neighbour { start_with_latest(&shop) } else { Running::start(counting_worker(&shop)) };
        halt(&mut worker).await;
        shop.execute("ALTER TABLE handstamp.progress ADD CHECK (partition = 0)").await;
        let reset = ["progress", "reset", "counters", "--topic", shop.topic.name(), "--to-end", "--yes"];
        assert!(shop.cli.run(reset).await.refused().contains("run the command again"));
        assert_eq!(shop.count("handstamp.progress").await, 0, "with a neighbour: {has_neighbour}");
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_reset_during_a_start_leaves_its_neighbours_first_offsets_together() {
    let (shop, worker) = halted_with_latest(2).await;
    worker.stop().await.expect("a clean stop");
    let reset = ["progress", "reset", "counters", "--topic", shop.topic.name(), "--to-end", "--yes"];
    shop.cli.run(reset).await.done();
    // The lock below would block the command too, so the test commits the command's rows itself.
    shop.execute("CREATE TABLE reset AS TABLE handstamp.progress; DELETE FROM handstamp.progress").await;
    let mut worker = start_with_latest(&shop);
    halt(&mut worker).await;
    // The neighbour's second row fails once. A handler that kept the first would take that partition for an added one.
    shop.execute(
        "CREATE SEQUENCE inserts;
         CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN IF nextval('inserts') = 4 THEN RAISE 'injected'; END IF; RETURN NEW; END $$;
         CREATE TRIGGER fail_once BEFORE INSERT ON handstamp.progress FOR EACH ROW EXECUTE FUNCTION fail_once()",
    )
    .await;
    // The worker looks for stored messages after it has read the progress.
    let mut pause = shop.database.pool().begin().await.expect("begin");
    sqlx::query("LOCK handstamp.dead_letters").execute(&mut *pause).await.expect("lock");
    let paused = "pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
                  AND query LIKE '%SELECT DISTINCT partition%'";
    eventually(SOON, async || reached(shop.count(paused).await, 1)).await;
    shop.execute("INSERT INTO handstamp.progress TABLE reset").await;
    pause.rollback().await.expect("unlock");

    eventually(SOON, async || reached(shop.count("handstamp.progress WHERE next = 30").await, 4)).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("inserts WHERE last_value > 4").await, 1, "no write failed");
    assert_eq!(shop.count("effects").await, 0);
}

/// Makes four rows take longer than `transaction_timeout`, as thousands would. PostgreSQL has had it since version 17.
const SLOW_ROWS: &str = "
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NEW; END';
    CREATE TRIGGER slow BEFORE INSERT ON handstamp.progress FOR EACH ROW EXECUTE FUNCTION slow();
    DO $$ BEGIN IF current_setting('server_version_num')::int >= 170000 THEN
        EXECUTE format('ALTER DATABASE %I SET transaction_timeout = 3000', current_database());
    END IF; END $$";

#[tokio::test]
async fn adopted_offsets_may_take_longer_than_the_servers_transaction_timeout() {
    let (shop, worker) = halted_with_latest(2).await;
    worker.stop().await.expect("a clean stop");
    shop.execute(SLOW_ROWS).await;
    shop.follow_page("progress adopt", "billing").await.done();
    assert_eq!(shop.count("handstamp.progress WHERE next = 20").await, 4);
}

#[tokio::test]
async fn a_workers_first_offsets_may_take_longer_than_the_servers_transaction_timeout() {
    let shop = Shop::new(4).await;
    shop.execute(SLOW_ROWS).await;
    // Only new connections get the setting.
    let pool = PgPool::connect(&shop.database.url()).await.expect("a pool");
    let worker = Worker::builder(pool).kafka(Kafka::new(kafka_brokers())).group(&*shop.group);
    let worker = Running::start(worker.consume::<service::count>(shop.topic.name()));
    eventually(SOON, async || reached(shop.count("handstamp.progress").await, 4)).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_reset_leaves_a_neighbour_with_a_claim_to_its_predecessor() {
    let shop = Shop::with_history().await;
    let predecessor = Predecessor::new(&*shop.group).claim::<service::bill>(service::BILLING_CLAIM);
    let mut worker = Running::start(shop.worker().replaces(predecessor));
    assert!(halt(&mut worker).await.contains("`counters` has no claim"));
    shop.execute("DELETE FROM effects WHERE handler = 'counters'").await;
    let reset = ["progress", "reset", "counters", "--topic", shop.topic.name(), "--to-start", "--yes"];
    let reset = shop.cli.run(reset).await;
    shop.assert_exact(30).await;
    worker.stop().await.expect("a clean stop");
    assert!(!reset.done().contains("`billing`"), "{reset:?}");
}
