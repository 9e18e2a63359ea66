use anyhow::Result;
use handstamp::{NatsSink, Record};
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::{Queue, unique_name, variable};
use serde_json::json;

use crate::calls::{headers, numbers, opened, take};
use crate::sinks::send;

fn sink() -> Result<NatsSink> {
    Ok(NatsSink::new(variable("NATS_URL")?))
}

#[tokio::test]
async fn events_arrive_in_order_with_their_ids() -> Result<()> {
    let queue = NatsQueue::ordered().await?;
    let records = ["0", "1", "2"]
        .map(|id| Record::to(queue.subject("a")).key("k").event_id(id).header("h", "é").payload(id));
    assert_eq!(send(&mut sink()?, records).await?, "sent sent sent");
    let received = take(&opened(&queue).await?, 3).await?;
    assert_eq!(numbers(&received), [0, 1, 2]);
    let headers = headers(&received[0].message);
    for header in ["Nats-Msg-Id=", "event_id=0", r"h=\xc3\xa9", "key=k"] {
        assert!(headers.contains(header), "{headers}");
    }
    queue.delete().await
}

#[tokio::test]
async fn the_stream_drops_a_repeat_but_no_other_event_with_its_id() -> Result<()> {
    let (queue, mut sink) = (NatsQueue::ordered().await?, sink()?);
    for (token, payload) in [("a", "1"), ("a", "1"), ("b", "1"), ("a", "2")] {
        let record = Record::to(queue.subject(token)).event_id("same").payload(payload);
        assert_eq!(send(&mut sink, [record]).await?, "sent");
    }
    assert_eq!(queue.backlog().await?, 3);
    queue.delete().await
}

#[tokio::test]
async fn a_refused_event_holds_back_only_its_key() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "max_msg_size": 1000 }), Some(json!({}))).await?;
    let record = |key: &'static str| Record::to(queue.subject("a")).key(key).payload("1");
    let records = [
        record("large").payload(vec![0; 2000]),
        record("large"),
        record("huge").payload(vec![0; 2 << 20]),
        record("binary").header("h", [255]),
        record("forwarded").header("Nats-Msg-Id", "1"),
        Record::to(unique_name()).payload("1"),
        record("good"),
    ];
    assert_eq!(send(&mut sink()?, records).await?, "Record pending Record Record Record Topic sent");
    assert_eq!(queue.backlog().await?, 1);
    queue.delete().await
}

#[tokio::test]
async fn a_full_stream_refuses_its_subject() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "max_msgs": 1, "discard": "new" }), None).await?;
    let records = ["0", "1", "2"].map(|payload| Record::to(queue.subject("a")).key("k").payload(payload));
    assert_eq!(send(&mut sink()?, records).await?, "sent Topic pending");
    queue.delete().await
}
