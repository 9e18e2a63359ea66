//! The metrics and spans of a worker that reads no broker.

use handstamp::{BoxError, Disposition, Message, State, Worker, apply_with_state, idempotent, reject};
use handstamp_tests::Running;
use sqlx::PgConnection;

use crate::fixture::{Gate, MetricsFixture, logged};

#[idempotent(consumer = "brokerless", key = header("event_id"))]
#[expect(clippy::unused_async, reason = "handlers must be async")]
async fn brokerless(State(gate): State<Gate>, _: &mut PgConnection) -> Result<(), BoxError> {
    if !*gate.borrow() {
        return Err(reject("the gate is closed").into());
    }
    tracing::info!("replayed without a broker");
    Ok(())
}

#[tokio::test]
async fn a_replay_is_counted_and_runs_in_a_span() {
    let fixture = MetricsFixture::new().await;
    fixture.gate.send_replace(false);
    let message = Message::builder().header("event_id", "a").payload("{}").build();
    let parked = apply_with_state::<brokerless>(&fixture.pool, &fixture.gate.subscribe(), &message).await;
    assert_eq!(parked.unwrap(), Disposition::Parked);

    fixture.gate.send_replace(true);
    fixture.replay().await;
    let worker = Worker::builder(fixture.pool.clone()).state(fixture.gate.subscribe());
    let running = Running::start(worker.consume_enqueued::<brokerless>());
    fixture
        .until(&[("handstamp_replays_total", &[("consumer", "brokerless"), ("result", "closed")], 1.0)])
        .await;
    running.stop().await.unwrap();
    let lines = logged("replayed without a broker");
    assert!(
        matches!(&lines[..], [line] if line.contains("handstamp.apply{consumer=\"brokerless\"")),
        "{lines:#?}"
    );
}
