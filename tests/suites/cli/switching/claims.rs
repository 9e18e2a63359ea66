//! A claim is proved when it is new or changed, and the switch does not end while its table has more ids.

use handstamp::Predecessor;
use handstamp_tests::{Running, eventually, reached};

use super::service::{BILLING_CLAIM, COUNTERS_CLAIM, bill, count};
use super::slips::{refusal, switched};
use super::{SOON, Shop, event, halt};

const OTHER_ROW: &str = "INSERT INTO processed_messages VALUES ('billing-v2', $1) ON CONFLICT DO NOTHING";

impl Shop {
    fn start_claiming(&self, billing_claim: &'static str) -> Running {
        Running::start(self.worker().replaces(self.claiming(billing_claim)))
    }

    fn claiming(&self, billing_claim: &'static str) -> Predecessor {
        Predecessor::new(&*self.group).claim::<bill>(billing_claim).claim::<count>(COUNTERS_CLAIM)
    }

    /// Writes events that the predecessor applies first.
    async fn produce_for_predecessor(&self, events: std::ops::Range<usize>) {
        self.apply_as_predecessor(events.clone()).await;
        self.topic.produce_all(events.map(event)).await;
    }
}

#[tokio::test]
async fn a_claim_that_does_not_exclude_another_transaction_is_refused() {
    let shop = Shop::with_history().await;
    shop.execute("CREATE TABLE seen AS SELECT message_id FROM processed_messages WHERE consumer = 'billing'")
        .await;
    let claim = "INSERT INTO seen SELECT $1 WHERE NOT EXISTS (SELECT FROM seen WHERE message_id = $1)";
    let text = refusal(shop.worker().replaces(shop.claiming(claim))).await;
    assert!(text.contains("`billing`") && text.contains("unique index"), "{text}");

    shop.execute("CREATE UNIQUE INDEX ON seen (message_id)").await;
    let worker = shop.start_claiming(claim);
    shop.assert_exact(30).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn an_ended_switch_needs_no_unique_index() {
    let shop = switched().await;
    super::slips::end_switch(&shop).await;
    shop.execute("CREATE TABLE seen (message_id text)").await;
    let worker = shop.start_claiming(
        "INSERT INTO seen SELECT $1 WHERE NOT EXISTS (SELECT FROM seen WHERE message_id = $1)",
    );
    shop.topic.produce(event(30)).await;
    shop.assert_exact(31).await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_deploy_whose_claim_writes_another_row_halts_until_it_is_rolled_back() {
    let shop = switched().await;
    shop.produce_for_predecessor(30..70).await;
    // The second start must not take the first one's claim for proved.
    for _ in 0..2 {
        let mut worker = shop.start_claiming(OTHER_ROW);
        let reason = halt(&mut worker).await;
        assert!(
            reason.contains("claim of `billing` is new or has changed") && reason.contains("evt-14"),
            "{reason}"
        );
        worker.stop().await.expect("a clean stop");
    }
    let worker = shop.start_switching();
    shop.until_read(70).await;
    worker.stop().await.expect("a clean stop");
    shop.assert_exact(70).await;
}

#[tokio::test]
async fn a_refused_claim_stays_halted_when_its_fix_has_started() {
    let shop = Shop::with_history().await;
    let billing = |claim| {
        let old = Predecessor::new(&*shop.group).claim::<bill>(claim);
        Running::start(shop.builder().consume::<bill>(shop.topic.name()).replaces(old))
    };
    let mut wrong = billing(OTHER_ROW);
    assert!(halt(&mut wrong).await.contains("does not find some ids"));
    // The only partition stays with this worker, so the test stores what a second one would.
    shop.execute(&format!("UPDATE handstamp.predecessors SET claim = $claim${BILLING_CLAIM}$claim$")).await;
    shop.follow_page("progress adopt", "billing").await.done();
    while !halt(&mut wrong).await.contains("is new or has changed") {}
    wrong.stop().await.expect("a clean stop");

    let mut right = billing(BILLING_CLAIM);
    right.until_committed(0, 30).await;
    right.stop().await.expect("a clean stop");
    assert_eq!(shop.count("effects WHERE handler = 'billing'").await, 30);
}

#[tokio::test]
async fn a_claim_does_not_change_to_another_consumers() {
    let shop = switched().await;
    let old = Predecessor::new(&*shop.group).claim::<bill>(COUNTERS_CLAIM);
    let mut worker = Running::start(shop.builder().consume::<bill>(shop.topic.name()).replaces(old));
    assert!(halt(&mut worker).await.contains("`billing` and `counters` have the same claim"));
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_dead_letter_does_not_run_under_an_unproved_claim() {
    let shop = switched().await;
    shop.execute("ALTER TABLE effects ADD CONSTRAINT outage CHECK (handler <> 'billing') NOT VALID").await;
    shop.topic.produce(event(30)).await;
    let worker = shop.start_switching();
    shop.until_read(31).await;
    worker.stop().await.expect("a clean stop");
    shop.execute(
        "ALTER TABLE effects DROP CONSTRAINT outage;
         INSERT INTO effects VALUES ('billing', 'evt-30'); INSERT INTO processed_messages VALUES ('billing', 'evt-30');
         UPDATE handstamp.dead_letters SET replay_at = now()",
    )
    .await;

    let builder = shop.worker().replaces(shop.claiming(OTHER_ROW));
    let (health, worker) = (builder.health(), Running::start(builder));
    eventually(SOON, async || {
        let problems = format!("{:?}", health.report().problems);
        anyhow::ensure!(problems.contains("no worker has proved"), "{problems}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");

    let worker = shop.start_switching();
    eventually(SOON, async || reached(shop.count("handstamp.dead_letters WHERE closed_at IS NULL").await, 0))
        .await;
    worker.stop().await.expect("a clean stop");
    shop.assert_exact(31).await;
}

#[tokio::test]
async fn a_claim_that_follows_a_renamed_table_needs_no_operator() {
    let shop = switched().await;
    shop.produce_for_predecessor(30..35).await;
    shop.topic.produce_all((35..40).map(event)).await;
    shop.execute("ALTER TABLE processed_messages RENAME TO seen").await;
    let renamed = Predecessor::new(&*shop.group)
        .claim::<bill>("INSERT INTO seen VALUES ('billing', $1) ON CONFLICT DO NOTHING")
        .claim::<count>("INSERT INTO seen VALUES ('counters', $1) ON CONFLICT DO NOTHING");
    let worker = Running::start(shop.worker().replaces(renamed));
    shop.until_read(40).await;
    worker.stop().await.expect("a clean stop");
    shop.assert_exact(40).await;
    super::slips::end_switch(&shop).await;
}

#[tokio::test]
async fn a_first_claim_is_proved_although_the_consumer_has_read_before() {
    let shop = Shop::new(1).await;
    shop.topic.produce_all((0..5).map(event)).await;
    let worker = Running::start(shop.worker());
    shop.until_read(5).await;
    worker.stop().await.expect("a clean stop");
    shop.execute("INSERT INTO processed_messages SELECT handler, event FROM effects").await;
    shop.produce_for_predecessor(5..10).await;
    shop.topic.commit_offset(&shop.group, 0, 5).await;

    let mut worker = shop.start_claiming(OTHER_ROW);
    assert!(halt(&mut worker).await.contains("claim of `billing` is new or has changed"));
    worker.stop().await.expect("a clean stop");
    assert!(shop.follow_page("end-switch", "billing").await.refused().contains("no worker has proved"));

    let worker = shop.start_claiming(BILLING_CLAIM);
    shop.until_read(10).await;
    worker.stop().await.expect("a clean stop");
    shop.assert_exact(10).await;
}

#[tokio::test]
async fn a_switch_does_not_end_without_ids_that_its_table_still_has() {
    let lower = "INSERT INTO processed_messages VALUES ('billing', lower($1)) ON CONFLICT DO NOTHING";
    for claim in [BILLING_CLAIM, lower] {
        let shop = Shop::with_history().await;
        let worker = shop.start_claiming(claim);
        shop.until_read(30).await;
        worker.stop().await.expect("a clean stop");
        let some = "SELECT message_id, processed_at FROM processed_messages WHERE message_id < 'evt-12'";
        shop.cli.run(["consumers", "import", "billing", "--query", some]).await.done();

        let end =
            async || shop.cli.run(["consumers", "end-switch", "billing", "--without-ids", "--yes"]).await;
        shop.execute(
            "ALTER TABLE processed_messages ADD CONSTRAINT fence CHECK (consumer <> 'billing') NOT VALID",
        )
        .await;
        assert!(end().await.refused().contains("remove its fence"));
        shop.execute("ALTER TABLE processed_messages DROP CONSTRAINT fence").await;
        let refused = end().await;
        assert!(refused.refused().contains("lacks 3 event key(s)"), "{refused:?}");
        let all = "SELECT message_id, processed_at FROM processed_messages WHERE consumer = 'billing'";
        shop.cli.run(["consumers", "import", "billing", "--query", all]).await.done();
        assert!(end().await.done().contains("has ended"));
    }
}

#[tokio::test]
async fn ids_that_a_claim_writes_in_capitals_are_not_imported_as_keys() {
    let shop = Shop::with_history().await;
    shop.execute("UPDATE processed_messages SET message_id = upper(message_id) WHERE consumer = 'billing'")
        .await;
    let worker = shop.start_claiming(
        "INSERT INTO processed_messages VALUES ('billing', upper($1)) ON CONFLICT DO NOTHING",
    );
    shop.until_read(30).await;
    worker.stop().await.expect("a clean stop");
    assert!(
        shop.follow_page("end-switch", "billing").await.refused().contains("no column has the id as it is")
    );
}
