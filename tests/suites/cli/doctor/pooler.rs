use handstamp_tests::{Pooler, TestDatabase};

use super::Findings;
use crate::runner::CliRunner;

/// What is said about PgBouncer with the settings.
async fn assert_finding(version: &'static str, settings: &[&str], severity: &str, printed: &str) {
    let pooler = Pooler::launch(version, settings).await;
    let database = TestDatabase::behind(&pooler.url()).await;
    handstamp::migrate(&database.direct_pool()).await.expect("the inbox can be made");
    Findings::of(&CliRunner::on(&database.url()), []).await.assert("pooler", severity, &[printed]);
}

#[tokio::test]
async fn c19_transaction_pooling_is_detected() {
    for size in ["default_pool_size = 3", "default_pool_size = 1"] {
        assert_finding("1.24", &["pool_mode = transaction", size], "ok", "a pooler in transaction mode")
            .await;
    }
    assert_finding(
        "1.24",
        &["pool_mode = session", "default_pool_size = 5"],
        "ok",
        "keeps its backend process",
    )
    .await;
}

#[tokio::test]
async fn c19_a_pooler_without_prepared_statements_is_a_danger() {
    let settings = ["pool_mode = transaction", "default_pool_size = 3"];
    assert_finding("1.18", &settings, "danger", "without support for prepared statements").await;
    let off = ["pool_mode = transaction", "default_pool_size = 3", "max_prepared_statements = 0"];
    assert_finding("1.24", &off, "danger", "without support for prepared statements").await;
}

#[tokio::test]
async fn c19_statement_pooling_is_a_danger() {
    assert_finding(
        "1.24",
        &["pool_mode = statement", "default_pool_size = 3"],
        "danger",
        "in statement mode",
    )
    .await;
}
