//! `handstamp publish`.

use handstamp_tests::{Record, TestTopic, kafka_brokers, unique};

use crate::runner::CliRunner;

#[tokio::test]
async fn publishing_creates_a_missing_topic() {
    let topic = TestTopic::named(&kafka_brokers(), &unique("topic"));
    let (cli, name) = (CliRunner::bare().and_kafka(), topic.name());
    let refused = cli.run(["publish", name, "{}"]).await;
    assert!(refused.refused().contains(&format!("topic `{name}` does not exist")), "{refused:?}");
    for _ in 0..2 {
        let published = cli.run(["publish", name, "{}", "--event-id", "evt-1", "--create", "1"]).await;
        assert!(published.done().contains("published evt-1"), "{published:?}");
    }
    assert_eq!(topic.end_offset(0).await, 2);
    cli.run(["publish", name, "{}", "--event-id", "evt-2", "--header", "tenant=a=b"]).await.done();
    let expected = Record::new("{}").partition(0).header("event_id", "evt-2").header("tenant", "a=b");
    assert_eq!(topic.read_all().await[2], expected);
}
