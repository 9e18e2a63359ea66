//! How long keys must be retained.

use crate::runner::CliRunner;

#[tokio::test]
async fn the_longest_redelivery_decides_and_no_database_is_needed() {
    let cli = CliRunner::bare();
    let run = cli.run(["window", "--redelivery", "stripe", "3d", "--p99", "2h", "--margin", "1d"]).await;
    let printed = run.done();
    assert!(printed.contains("30 days (stripe)") && printed.contains("2 hours"), "{printed}");
    assert!(printed.contains("retention = \"32 days\""), "{printed}");
    let document = cli.json(["window", "--redelivery", "kafka", "--json"]).await;
    // As the attribute has it with `redelivered_by = [kafka]`.
    assert_eq!(document["retention"], "8 days", "{document}");
}

#[tokio::test]
async fn an_unknown_source_is_a_usage_error() {
    let cli = CliRunner::bare();
    let run = cli.run(["window", "--redelivery", "strype"]).await;
    assert!(run.code == 2 && run.stderr.contains("stripe, shopify"), "{run:?}");
    assert_eq!(cli.run(["window"]).await.code, 2);
}
