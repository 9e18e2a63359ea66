//! A wrong or skipped step is harmless, or halts with a remedy.

use handstamp::Disposition::{Applied, Duplicate, Parked};
use handstamp::{
    BoxError, Effects, EventId, FailureKind, Message, Predecessor, Worker, WorkerBuilder, apply, idempotent,
    reject,
};
use handstamp_tests::{Running, TestTopic, eventually, kafka_brokers};
use rdkafka::ClientConfig;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use sqlx::{PgConnection, Postgres};

use super::service::{self, BILLING_CLAIM, COUNTERS_CLAIM, bill, count};
use super::{SOON, Shop, event, halt, halts};

pub(super) async fn refusal(worker: WorkerBuilder<Postgres, ()>) -> String {
    Running::start(worker).ended().await.expect_err("the worker does not start").to_string()
}

/// Switches, and stops the worker once it has read the history.
pub(super) async fn switched() -> Shop {
    let shop = Shop::with_history().await;
    let worker = shop.start_switching();
    shop.until_read(30).await;
    worker.stop().await.expect("a clean stop");
    shop
}

pub(super) async fn end_switch(shop: &Shop) {
    for consumer in ["billing", "counters"] {
        assert!(shop.follow_page("end-switch", consumer).await.done().contains("has ended"));
    }
}

#[tokio::test]
async fn the_handlers_start_at_the_old_offsets_and_skip_what_the_predecessor_applied() {
    let shop = Shop::with_history().await;
    let mut worker = shop.start_switching();
    let done = worker.until_done(30).await;
    worker.stop().await.expect("a clean stop");
    for (position, disposition) in done {
        assert!(position.offset >= 15);
        assert_eq!(disposition, if position.offset < 20 { Duplicate } else { Applied }, "{position}");
    }
    shop.assert_exact(30).await;
    assert_eq!(shop.count("processed_messages").await, 2 * 20, "a rollback needs the new ids");
    assert_eq!(shop.topic.committed_offset(&shop.group, 0).await, Some(15));
}

#[tokio::test]
async fn a_handler_without_a_claim_halts() {
    let shop = Shop::with_history().await;
    let mut worker =
        Running::start(shop.worker().replaces(Predecessor::new(&*shop.group).claim::<bill>(BILLING_CLAIM)));
    assert!(halt(&mut worker).await.contains("`counters` has no claim"));
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("effects WHERE handler = 'counters'").await, 20);
}

#[tokio::test]
async fn a_wrong_group_halts_until_it_is_corrected() {
    let shop = Shop::with_history().await;
    let mut worker = Running::start(shop.worker().replaces(service::predecessor("biling-service")));
    assert!(halt(&mut worker).await.contains("`biling-service` has no committed offsets"));
    worker.stop().await.expect("a clean stop");
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("has not caught up"));

    let worker = shop.start_switching();
    shop.assert_exact(30).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_claim_that_misses_the_predecessors_rows_halts() {
    let shop = Shop::with_history().await;
    let misspelt = "INSERT INTO processed_messages VALUES ('Billing', $1) ON CONFLICT DO NOTHING";
    let predecessor = Predecessor::new(&*shop.group).claim::<bill>(misspelt).claim::<count>(COUNTERS_CLAIM);
    let mut worker = Running::start(shop.worker().replaces(predecessor));
    let reason = halt(&mut worker).await;
    assert!(reason.contains("does not find some ids") && reason.contains("evt-14"), "{reason}");
    worker.stop().await.expect("a clean stop");
    let billed = (
        shop.count("effects WHERE handler = 'billing'").await,
        shop.count("processed_messages WHERE lower(consumer) = 'billing'").await,
    );
    assert_eq!(billed, (20, 10));
}

#[tokio::test]
async fn a_table_that_has_pruned_every_committed_id_needs_an_operator() {
    let shop = Shop::with_history().await;
    shop.prune(0..15).await;
    let mut worker = shop.start_switching();
    let reason = halts(&mut worker).await;
    for consumer in ["billing", "counters"] {
        shop.cli.paste(&reason, &format!("handstamp progress adopt {consumer}"), "--yes").await.done();
    }
    shop.assert_exact(30).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn ids_that_are_missing_after_a_rollback_need_an_operator() {
    for (was_applied, command) in [(true, "adopt"), (false, "reset")] {
        let shop = switched().await;
        shop.topic.produce_all((30..50).map(event)).await;
        shop.apply_as_predecessor(if was_applied { 30..45 } else { 40..45 }).await;
        shop.topic.commit_offset(&shop.group, 0, 45).await;
        shop.prune(0..40).await;
        let mut worker = shop.start_switching();
        let reason = halts(&mut worker).await;
        for consumer in ["billing", "counters"] {
            assert!(reason.contains("its table lacks") && reason.contains("evt-30"), "{reason}");
            shop.cli
                .paste(&reason, &format!("handstamp progress {command} {consumer}"), "--yes")
                .await
                .done();
        }
        shop.assert_exact(50).await;
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn an_operators_decision_about_missing_ids_does_not_cover_a_later_rollback() {
    let shop = switched().await;
    shop.topic.produce_all((30..35).map(event)).await;
    shop.topic.commit_offset(&shop.group, 0, 35).await;
    for consumer in ["billing", "counters"] {
        shop.cli
            .run(["progress", "reset", consumer, "--topic", shop.topic.name(), "--to", "30", "--yes"])
            .await
            .done();
    }
    shop.topic.produce_all((35..40).map(event)).await;
    shop.apply_as_predecessor(35..40).await;
    shop.topic.commit_offset(&shop.group, 0, 40).await;
    shop.prune(0..40).await;
    let mut worker = shop.start_switching();
    assert!(halt(&mut worker).await.contains("evt-35"));
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn records_that_a_broken_predecessor_gave_up_on_are_applied() {
    let shop = switched().await;
    shop.topic.produce_all((30..40).map(event)).await;
    shop.apply_as_predecessor(30..32).await;
    shop.topic.commit_offset(&shop.group, 0, 40).await;
    let worker = shop.start_switching();
    shop.assert_exact(40).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_partition_with_records_and_no_old_offset_halts() {
    let shop = Shop::new(2).await;
    shop.topic.produce_all((0..10).map(|number| event(number).partition(i32::from(number >= 5)))).await;
    shop.apply_as_predecessor(0..10).await;
    shop.prune(5..10).await;
    shop.topic.commit_offset(&shop.group, 0, 5).await;
    let mut worker = shop.start_switching();
    assert!(halt(&mut worker).await.contains("no committed offset on this partition"));
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("has not caught up"));

    shop.topic.commit_offset(&shop.group, 1, 5).await;
    shop.topic.produce(event(10).partition(1)).await;
    shop.assert_exact(11).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_second_deployment_with_a_copied_claim_halts() {
    let shop = Shop::with_history().await;
    let (topic, old) = (shop.topic.name(), || Predecessor::new(&*shop.group));
    let mut first =
        Running::start(shop.builder().consume::<bill>(topic).replaces(old().claim::<bill>(BILLING_CLAIM)));
    first.until_committed(0, 30).await;
    let second = |claim| {
        shop.builder()
            .deployed_elsewhere(["billing"])
            .consume::<count>(topic)
            .replaces(old().claim::<count>(claim))
    };
    let mut copied = Running::start(second(BILLING_CLAIM));
    assert!(halt(&mut copied).await.contains("`counters` and `billing` have the same claim"));
    copied.stop().await.expect("a clean stop");

    let corrected = Running::start(second(COUNTERS_CLAIM));
    shop.assert_exact(30).await;
    for worker in [first, corrected] {
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_reset_does_not_enter_the_records_from_before_the_switch() {
    let shop = switched().await;
    end_switch(&shop).await;
    let reset = format!("handstamp progress reset billing --topic {} --yes --to", shop.topic.name());
    let to = async |rest: &str| shop.cli.shell(&format!("{reset} {rest}")).await;
    assert!(to("14").await.refused().contains("--despite-predecessor"));
    shop.topic.commit_offset(&shop.group, 0, 14).await;
    assert!(shop.follow_page("progress adopt", "billing").await.refused().contains("--despite-predecessor"));
    to("15").await.done();
    to("14 --despite-predecessor").await.done();
}

#[tokio::test]
async fn a_refused_claim_can_be_given_up_for_a_switch_with_a_stop() {
    let shop = Shop::with_history().await;
    let broken = Predecessor::new(&*shop.group).claim::<bill>(BILLING_CLAIM).claim::<count>(BILLING_CLAIM);
    refusal(shop.worker().replaces(broken)).await;
    for consumer in ["billing", "counters"] {
        let refused = shop.follow_page("end-switch", consumer).await;
        shop.cli.paste(refused.refused(), "handstamp progress adopt", "--yes").await.done();
    }
    end_switch(&shop).await;
    let worker = Running::start(shop.worker());
    shop.assert_exact(30).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_switch_ends_although_the_old_group_still_reads_another_topic() {
    let (shop, other) = (switched().await, TestTopic::create(1).await);
    let listener: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", kafka_brokers())
        .set("group.id", &shop.group)
        .set("auto.offset.reset", "earliest")
        .create()
        .unwrap();
    listener.subscribe(&[other.name()]).unwrap();
    other.produce(event(0)).await;
    listener.recv().await.unwrap();
    end_switch(&shop).await;
}

#[tokio::test]
async fn a_switch_does_not_end_on_the_word_of_another_cluster() {
    let shop = switched().await;
    shop.execute("UPDATE handstamp.progress SET cluster = 'production'").await;
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("use those of its workers"));
}

#[idempotent(consumer = "recorded", key = header("event_id"))]
fn recorded(effects: &mut Effects) -> Result<(), BoxError> {
    effects.execute("SELECT 1", ());
    Ok(())
}

#[tokio::test]
async fn a_claim_that_cannot_work_is_refused_at_startup() {
    let shop = Shop::with_history().await;
    shop.execute("CREATE TABLE unindexed (id text)").await;
    let with = |claim: &'static str| {
        Predecessor::new(&*shop.group).claim::<bill>(BILLING_CLAIM).claim::<count>(claim)
    };
    for (claim, remedy) in [
        (BILLING_CLAIM, "a row of its own"),
        ("INSERT INTO unindexed VALUES ($1) ON CONFLICT DO NOTHING", "unique index"),
        ("INSERT INTO processed_messages VALUES ('counters', $1)", "ON CONFLICT DO NOTHING"),
        ("INSERT INTO processed VALUES ($1) ON CONFLICT DO NOTHING", r#""processed" does not exist"#),
    ] {
        let text = refusal(shop.worker().replaces(with(claim))).await;
        assert!(text.contains("`counters`") && text.contains(remedy), "{text}");
    }
    let text = refusal(shop.worker_in_old_group().replaces(with(COUNTERS_CLAIM))).await;
    assert!(text.contains("name a new one with `.group_for"), "{text}");
    let worker = shop.worker().consume::<recorded>(shop.topic.name());
    let text = refusal(worker.replaces(with(COUNTERS_CLAIM).claim::<recorded>(BILLING_CLAIM))).await;
    assert!(text.contains("`Effects`"), "{text}");
    assert_eq!((shop.count("effects").await, shop.count("processed_messages").await), (40, 20));
}

#[tokio::test]
async fn no_process_runs_a_handler_without_its_claim_until_the_switch_has_ended() {
    let shop = switched().await;
    assert!(refusal(shop.worker()).await.contains("handstamp consumers end-switch"));
    let (pool, message) = (shop.database.pool(), Message::builder().header("event_id", "evt-12").build());
    assert!(refusal(Worker::builder(pool.clone()).consume_enqueued::<bill>()).await.contains("is switching"));
    assert_eq!(apply::<bill>(pool, &message).await.unwrap_err().kind(), FailureKind::Configuration);

    end_switch(&shop).await;
    shop.cli.run(["seen", "counters", "evt-12"]).await.done();
    assert_eq!(apply::<bill>(pool, &message).await.unwrap(), Duplicate);
}

#[tokio::test]
async fn a_table_that_is_dropped_too_early_stops_the_handlers_until_an_operator_decides() {
    let shop = Shop::with_history().await;
    let builder = shop.worker().replaces(service::predecessor(&shop.group));
    let (health, worker) = (builder.health(), Running::start(builder));
    shop.until_read(30).await;
    shop.execute("DROP TABLE processed_messages").await;
    shop.topic.produce(event(30)).await;
    eventually(SOON, async || {
        let problems = format!("{:?}", health.report().problems);
        anyhow::ensure!(problems.contains("handstamp consumers end-switch"), "{problems}");
        Ok(())
    })
    .await;
    shop.assert_exact(30).await;
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("does not exist"));

    for consumer in ["billing", "counters"] {
        shop.cli.run(["consumers", "end-switch", consumer, "--without-ids", "--yes"]).await.done();
    }
    shop.assert_exact(31).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("handstamp.dead_letters").await, 0);
}

#[tokio::test]
async fn a_switch_does_not_end_while_the_predecessor_is_ahead() {
    let shop = switched().await;
    shop.topic.produce_all((30..40).map(event)).await;
    shop.apply_as_predecessor(30..40).await;
    shop.topic.commit_offset(&shop.group, 0, 40).await;
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("has not caught up"));
}

#[tokio::test]
async fn a_wrong_database_halts_although_the_predecessor_is_still_named() {
    let shop = switched().await;
    let Shop { database, .. } = Shop::new(1).await;
    let wrong = Shop { database, ..shop };
    let mut worker = wrong.start_switching();
    assert!(halt(&mut worker).await.contains("this is the wrong database"));
    worker.stop().await.expect("a clean stop");
    assert_eq!(wrong.count("effects").await, 0);
}

#[tokio::test]
async fn after_a_restore_the_predecessors_offsets_skip_nothing() {
    let shop = switched().await;
    shop.topic.produce_all((30..40).map(event)).await;
    // Both had committed these offsets, and the restore lost the writes.
    for group in [shop.group.clone(), shop.own_group("billing"), shop.own_group("counters")] {
        shop.topic.commit_offset(&group, 0, 40).await;
    }
    // The worker restarts before it has caught up, when its own offset no longer shows the restore.
    shop.cli.run(["consumers", "pause", "billing"]).await.done();
    let mut worker = shop.start_switching();
    worker.until_done(10).await;
    eventually(SOON, async || {
        handstamp_tests::reached(
            shop.topic.committed_offset(&shop.own_group("billing"), 0).await.unwrap_or(0),
            30,
        )
    })
    .await;
    worker.stop().await.expect("a clean stop");
    shop.cli.run(["consumers", "resume", "billing"]).await.done();

    let worker = shop.start_switching();
    shop.assert_exact(40).await;
    worker.stop().await.expect("a clean stop");
}

#[idempotent(consumer = "billing", key = header("event_id"))]
async fn bill_or_reject(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
    service::write("billing", &id, conn).await?;
    if id == "evt-25" { Err(reject("unknown customer").into()) } else { Ok(()) }
}

#[tokio::test]
async fn the_predecessor_can_apply_a_dead_letter_whose_replay_is_then_a_duplicate() {
    let shop = Shop::with_history().await;
    let worker = shop.builder().consume::<bill_or_reject>(shop.topic.name());
    let predecessor = Predecessor::new(&*shop.group).claim::<bill_or_reject>(BILLING_CLAIM);
    let mut worker = Running::start(worker.replaces(predecessor));
    assert_eq!(worker.until_done(15).await.iter().filter(|(_, outcome)| *outcome == Parked).count(), 1);
    assert_eq!(shop.count("processed_messages WHERE consumer = 'billing'").await, 19);

    shop.apply_as_predecessor(25..26).await;
    shop.cli.run(["dlq", "replay", "billing", "--reason", "rejected", "--yes"]).await.done();
    worker.stop().await.expect("a clean stop");
    assert_eq!(shop.count("handstamp.dead_letters WHERE outcome = 'applied_elsewhere'").await, 1);
    assert_eq!(shop.count("effects WHERE handler = 'billing'").await, 30);
}
