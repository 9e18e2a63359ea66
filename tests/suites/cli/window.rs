//! How long keys must be retained.

use crate::tool::Tool;

#[tokio::test]
async fn the_longest_redelivery_decides_and_no_database_is_needed() {
    let tool = Tool::bare();
    let run = tool.run(["window", "--redelivery", "stripe", "3d", "--p99", "2h", "--margin", "1d"]).await;
    let said = run.done();
    assert!(said.contains("30 days (stripe)") && said.contains("2 hours"), "{said}");
    assert!(said.contains("retention = \"32 days\""), "{said}");
    let document = tool.json(["window", "--redelivery", "kafka", "--json"]).await;
    // As the attribute has it with `redelivered_by = [kafka]`.
    assert_eq!(document["retention"], "8 days", "{document}");
}

#[tokio::test]
async fn an_unknown_source_is_a_usage_error() {
    let tool = Tool::bare();
    let run = tool.run(["window", "--redelivery", "strype"]).await;
    assert!(run.code == 2 && run.stderr.contains("stripe, shopify"), "{run:?}");
    assert_eq!(tool.run(["window"]).await.code, 2);
}
