use anyhow::{Context as _, ensure};
use handstamp::{BoxError, Effects, Job, Json, Kafka, Outbox, Publisher, Worker, idempotent};
use handstamp_tests::{Running, TestDatabase, eventually, kafka_brokers};
use opentelemetry::KeyValue;
use opentelemetry::trace::TraceId;
use opentelemetry_sdk::trace::SpanData;
use tracing::{Instrument as _, info_span};

use crate::fixture::{MetricsFixture, SOON, listen, traced};

/// Publishes `events` one after the other, each in a span and so a trace of its own.
async fn publish(fixture: &MetricsFixture, events: usize) {
    let publisher = Publisher::new(&Kafka::new(kafka_brokers())).expect("a publisher");
    for _ in 0..events {
        let record = handstamp::Record::to(fixture.topic.name()).payload(r#"{"what":"apply"}"#);
        let span = info_span!("order", topic = fixture.topic.name());
        publisher.publish(record).instrument(span).await.expect("it is acknowledged");
    }
}

/// The spans of a name that have to do with the fixture's topic, in the order in which they ended.
fn spans(fixture: &MetricsFixture, name: &str) -> Vec<SpanData> {
    let ended = traced().get_finished_spans().expect("spans are kept");
    let ours = |span: &SpanData| {
        let topic = span.attributes.iter().find(|attribute| attribute.key.as_str() == "topic");
        span.name == name && topic.is_some_and(|topic| topic.value.as_str() == fixture.topic.name())
    };
    ended.into_iter().filter(ours).collect()
}

#[tokio::test]
async fn a_handler_continues_its_messages_trace() {
    let fixture = MetricsFixture::new().await;
    publish(&fixture, 1).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(1).await;
    running.stop().await.expect("a clean stop");
    eventually(SOON, async || {
        let (published, applied) = (spans(&fixture, "order"), spans(&fixture, "handstamp.apply"));
        let (published, applied) = published.first().zip(applied.first()).context("no spans yet")?;
        ensure!(applied.span_context.trace_id() == published.span_context.trace_id(), "{applied:#?}");
        ensure!(applied.parent_span_id == published.span_context.span_id(), "{applied:#?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_batch_links_to_its_messages_traces() {
    const EVENTS: usize = 10;
    let fixture = MetricsFixture::new().await;
    publish(&fixture, EVENTS).await;
    let mut running = Running::start(fixture.worker());
    running.until_done(EVENTS).await;
    running.stop().await.expect("a clean stop");
    eventually(SOON, async || {
        let published: Vec<TraceId> =
            spans(&fixture, "order").iter().map(|span| span.span_context.trace_id()).collect();
        handstamp_tests::reached(published.len(), EVENTS)?;
        let applied = spans(&fixture, "handstamp.apply");
        let many = applied.iter().max_by_key(|span| span.links.len()).context("no spans yet")?;
        let linked: Vec<TraceId> = many.links.iter().map(|link| link.span_context.trace_id()).collect();
        ensure!(linked.len() > 1, "{applied:#?}");
        ensure!(published.windows(linked.len()).any(|some| some == linked), "{linked:?} of {published:?}");
        ensure!(!published.contains(&many.span_context.trace_id()), "{many:#?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn spans_carry_messaging_attributes() {
    let fixture = MetricsFixture::new().await;
    publish(&fixture, 10).await;
    let mut running = Running::start(fixture.worker());
    // Until then, a redelivery could put these records into the next one's batch.
    running.until_committed(0, 10).await;
    publish(&fixture, 1).await;
    running.until_committed(0, 11).await;
    running.stop().await.expect("a clean stop");

    let applied = spans(&fixture, "handstamp.apply");
    let single = applied.last().expect("a span");
    let batch = applied.iter().max_by_key(|span| span.links.len()).expect("a span");
    let size = i64::try_from(batch.links.len()).expect("a small batch");
    for (span, last) in [
        (single, KeyValue::new("messaging.kafka.offset", 10)),
        (batch, KeyValue::new("messaging.batch.message_count", size)),
    ] {
        let found =
            span.attributes.iter().filter(|attribute| attribute.key.as_str().starts_with("messaging."));
        let expected = [
            KeyValue::new("messaging.system", "kafka"),
            KeyValue::new("messaging.operation.name", "process"),
            KeyValue::new("messaging.operation.type", "process"),
            KeyValue::new("messaging.consumer.group.name", fixture.group.clone()),
            KeyValue::new("messaging.destination.name", fixture.topic.name().to_owned()),
            KeyValue::new("messaging.destination.partition.id", "0"),
            last,
        ];
        assert_eq!(found.cloned().collect::<Vec<_>>(), expected);
    }
}

#[idempotent(consumer = "traced-calls", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, workers = 50)]
async fn call(Json(trace): Json<String>, fx: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    let record = handstamp::Record::to("called").payload(trace);
    fx.schedule(handstamp::Timer::after(std::time::Duration::from_hours(1), record.clone()));
    fx.publish(record);
    Ok(())
}

#[tokio::test]
async fn concurrent_calls_continue_their_own_traces() {
    listen();
    let database = TestDatabase::with_inbox().await;
    let pool = database.pool();
    handstamp::testing::register::<call>(pool).await.unwrap();
    let traces = (1..=30).map(|number| format!("00-{number:032}-"));
    let jobs =
        traces.map(|trace| Job::new::<call>(&trace).header("traceparent", format!("{trace}{:016}-01", 1)));
    Outbox::without_relay().submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    let running = Running::start(Worker::builder(pool.clone()).consume_enqueued::<call>());
    eventually(SOON, async || {
        let own = "SELECT count(*) FROM (SELECT payload, headers FROM handstamp.outbox
                                         UNION ALL SELECT payload, headers FROM handstamp.timers) AS written
                   WHERE position(payload IN headers) > 0";
        handstamp_tests::reached(sqlx::query_scalar(own).fetch_one(pool).await?, 60_i64)
    })
    .await;
    running.stop().await.expect("a clean stop");
}
