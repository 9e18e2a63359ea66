//! The end of a switch, and what follows it.

use handstamp::Predecessor;
use handstamp_tests::{Running, TestTopic, eventually, kafka_brokers, reached};
use rdkafka::ClientConfig;
use rdkafka::consumer::{Consumer as _, StreamConsumer};

use super::service::{self, BILLING_CLAIM, bill};
use super::slips::{end_switch, switched};
use super::{PAGE, SOON, Shop, event, halt, halts};

#[tokio::test]
async fn each_handler_imports_exactly_its_own_ids_of_any_age() {
    let shop = switched().await;
    shop.execute(
        "INSERT INTO processed_messages SELECT 'billing', 'old-' || n, now() - interval '1 year' FROM generate_series(1, 600) n;
         INSERT INTO processed_messages SELECT consumer, 'old-1' FROM unnest('{audit,mail}'::text[]) consumer",
    )
    .await;
    let copied = "SELECT message_id, processed_at FROM processed_messages WHERE consumer = 'billing'";
    assert!(
        shop.cli
            .run(["consumers", "import", "counters", "--query", copied])
            .await
            .refused()
            .contains("left out 600")
    );
    end_switch(&shop).await;
    for (consumer, imported) in [("billing", 600), ("counters", 0)] {
        let keys =
            format!("handstamp.processed_messages WHERE consumer = '{consumer}' AND message_id LIKE 'old-%'");
        assert_eq!(shop.count(&keys).await, imported, "{consumer}");
    }
    assert_eq!(shop.count("processed_messages").await, 2 * 20 + 602);
}

#[tokio::test]
async fn a_restarted_worker_still_claims_until_the_table_is_fenced() {
    let shop = switched().await;
    end_switch(&shop).await;
    let worker = shop.start_switching();
    shop.topic.produce_all((30..40).map(event)).await;
    shop.assert_exact(40).await;
    assert_eq!(shop.count("processed_messages").await, 2 * 30, "a rollback needs the new ids");
    let forget = ["forget", "billing", "evt-35", "--reason", "test"];
    assert!(shop.cli.run(forget).await.done().contains("still skips the event"));

    let fence = PAGE.split('`').find(|part| part.contains("NOT VALID")).expect("the page has a fence");
    shop.execute(fence).await;
    shop.topic.produce_all((40..50).map(event)).await;
    shop.assert_exact(50).await;
    worker.stop().await.expect("a clean stop");
    let worker = shop.start_switching();
    shop.topic.produce_all((50..60).map(event)).await;
    shop.assert_exact(60).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("handstamp.dead_letters").await, 0);
    assert!(sqlx::query(BILLING_CLAIM).bind("evt-60").execute(shop.database.pool()).await.is_err());
}

#[tokio::test]
async fn a_table_that_is_fenced_too_early_does_not_pass_for_empty() {
    let shop = switched().await;
    shop.execute(
        "INSERT INTO processed_messages SELECT 'billing', 'old-' || n FROM generate_series(1, 9) n;
         ALTER TABLE processed_messages ADD CONSTRAINT early CHECK (consumer <> 'billing') NOT VALID",
    )
    .await;
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("constraint \"early\""));
    let query = "SELECT message_id, processed_at FROM processed_messages WHERE consumer = 'billing'";
    let run = shop.cli.run(["consumers", "import", "billing", "--query", query]).await;
    assert!(run.refused().contains("the constraint \"early\" refuses the claim"));
    shop.execute("ALTER TABLE processed_messages DROP CONSTRAINT early").await;
    end_switch(&shop).await;
    assert_eq!(shop.count("handstamp.processed_messages WHERE message_id LIKE 'old-%'").await, 9);
}

#[tokio::test]
async fn doctor_fails_if_the_old_group_comes_back() {
    let shop = switched().await;
    end_switch(&shop).await;
    shop.cli.run(["doctor"]).await.done();
    let old: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", kafka_brokers())
        .set("group.id", &shop.group)
        .set("enable.auto.commit", "false")
        .create()
        .unwrap();
    old.subscribe(&[shop.topic.name()]).unwrap();
    old.recv().await.unwrap();
    let run = shop.cli.run(["doctor"]).await;
    assert!(run.code == 1 && run.stdout.contains("is reading again"), "{run:?}");
}

#[tokio::test]
async fn a_second_topic_opens_the_switch_again_or_halts() {
    let (shop, other) = (switched().await, TestTopic::create(1).await);
    end_switch(&shop).await;
    other.produce_all((100..130).map(event)).await;
    shop.apply_as_predecessor(100..120).await;
    shop.prune(100..110).await;
    other.commit_offset(&shop.group, 0, 15).await;
    let builder = || shop.worker().consume::<bill>(other.name());

    let mut worker = Running::start(builder());
    assert!(halt(&mut worker).await.contains("`billing` has no claim"));
    worker.stop().await.expect("a clean stop");

    let worker = Running::start(builder().replaces(service::predecessor(&shop.group)));
    let billed = "(SELECT DISTINCT event FROM effects WHERE handler = 'billing') AS billed";
    eventually(SOON, async || reached(shop.count(billed).await, 60)).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("effects WHERE handler = 'billing'").await, 60);
    assert_eq!(shop.count("handstamp.predecessors WHERE is_open").await, 1);
}

#[tokio::test]
async fn a_printed_command_quotes_the_group() {
    let shop = Shop::new(1).await;
    let shop = Shop { group: format!("{} v2;x", shop.group), ..shop };
    shop.topic.produce_all((0..5).map(event)).await;
    shop.topic.commit_offset(&shop.group, 0, 5).await;
    let worker = shop.builder().consume::<bill>(shop.topic.name());
    let mut worker =
        Running::start(worker.replaces(Predecessor::new(&*shop.group).claim::<bill>(BILLING_CLAIM)));
    shop.cli.paste(&halt(&mut worker).await, "handstamp progress adopt", "--yes").await.done();
    assert_eq!(shop.count("handstamp.progress WHERE next = 5").await, 1);
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_predecessor_that_has_returned_and_pruned_opens_the_switch_again() {
    let shop = switched().await;
    end_switch(&shop).await;
    shop.apply_as_predecessor(90..91).await;
    end_switch(&shop).await;
    shop.cli.run(["seen", "billing", "evt-90"]).await.done();

    shop.topic.produce_all((30..40).map(event)).await;
    shop.apply_as_predecessor(30..40).await;
    shop.topic.commit_offset(&shop.group, 0, 40).await;
    shop.prune(0..40).await;
    let mut worker = shop.start_switching();
    assert!(halts(&mut worker).await.contains("its table lacks"));
    worker.stop().await.expect("a clean stop");
    shop.assert_exact(41).await;
}

#[tokio::test]
async fn a_fence_before_the_end_parks_nothing() {
    let shop = Shop::with_history().await;
    let builder = shop.worker().replaces(service::predecessor(&shop.group));
    let (health, worker) = (builder.health(), Running::start(builder));
    shop.until_read(30).await;
    shop.execute(
        "ALTER TABLE processed_messages ADD CONSTRAINT fence CHECK (consumer <> 'billing') NOT VALID",
    )
    .await;
    shop.topic.produce(event(30)).await;
    eventually(SOON, async || {
        let problems = format!("{:?}", health.report().problems);
        anyhow::ensure!(problems.contains("remove its fence"), "{problems}");
        Ok(())
    })
    .await;
    shop.execute("ALTER TABLE processed_messages DROP CONSTRAINT fence").await;
    shop.assert_exact(31).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("handstamp.dead_letters").await, 0);
}
