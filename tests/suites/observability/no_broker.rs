//! The metrics and spans of a worker that reads no broker.

use handstamp::{BoxError, Disposition, Message, State, Worker, apply_with_state, idempotent, reject};
use handstamp_tests::Running;
use sqlx::PgConnection;

use crate::scene::{Gate, Scene, logged};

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
    let scene = Scene::new().await;
    scene.gate.send_replace(false);
    let message = Message::builder().header("event_id", "a").payload("{}").build();
    let parked = apply_with_state::<brokerless>(&scene.pool, &scene.gate.subscribe(), &message).await;
    assert_eq!(parked.unwrap(), Disposition::Parked);

    scene.gate.send_replace(true);
    scene.replay().await;
    let worker = Worker::builder(scene.pool.clone()).state(scene.gate.subscribe());
    let running = Running::start(worker.consume_enqueued::<brokerless>());
    scene
        .until(&[("handstamp_replays_total", &[("consumer", "brokerless"), ("result", "closed")], 1.0)])
        .await;
    running.stop().await.unwrap();
    let lines = logged("replayed without a broker");
    assert!(
        matches!(&lines[..], [line] if line.contains("handstamp.apply{consumer=\"brokerless\"")),
        "{lines:#?}"
    );
}
