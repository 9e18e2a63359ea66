use handstamp_tests::Running;

use crate::fixture::{MetricsFixture, event, logged};

#[tokio::test]
async fn handler_logs_are_in_the_handler_span() {
    let fixture = MetricsFixture::new().await;
    fixture.topic.produce(event("a", "apply")).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
    let lines = logged(fixture.topic.name());
    let inside: Vec<_> = lines.iter().filter(|line| line.contains("inside the handler")).collect();
    let span = format!(
        "handstamp.apply{{consumer=\"observed\" topic=\"{}\" partition=0 offset=0 last_offset=0 messages=1 attempt=1",
        fixture.topic.name()
    );
    std::assert_matches!(&inside[..], [line] if line.contains(&span), "no {span} in {lines:#?}");
}
