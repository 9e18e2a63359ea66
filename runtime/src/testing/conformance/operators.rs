//! The tests in which an operator changes the broker or the deployment.

use super::TestQueue;
use super::scene::{Process, Scene, event, events, until};
use super::tap::Fault;
use handstamp_inbox::store::dead_letters::{Selection, erasure};
use handstamp_inbox::store::replays;

/// Starts a worker, and waits until it has stored its first bookmark.
async fn started(scene: &Scene<'_, impl TestQueue>) -> Process {
    let worker = scene.start(Fault::None);
    until("the worker receives", async || worker.controls.lock().receives > 0).await;
    worker
}

/// Stops a worker once it has acknowledged this many messages.
async fn finish(worker: Process, count: usize) {
    until("all are acknowledged", async || worker.controls.lock().acked() >= count).await;
    worker.stop().await.expect("the worker failed");
}

/// A queue that is recreated while no worker runs is read from its start.
pub async fn a_queue_recreated_between_workers_starts_afresh(queue: &impl TestQueue) {
    let sent = events(0..15, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    finish(started(&scene).await, 5).await;
    finish(started(&scene).await, 0).await;
    queue.recreate().await;
    queue.publish(&sent[5..]).await;
    scene.verify(scene.start(Fault::None), &sent, &[]).await;
}

/// One worker becomes three and then one again, while messages arrive.
pub async fn scaling_up_and_down_loses_nothing(queue: &impl TestQueue) {
    let (scene, sent) = (Scene::new(queue, &[]).await, events(0..40, 1));
    let first = started(&scene).await;
    queue.publish(&sent[..10]).await;
    let (second, third) = (started(&scene).await, started(&scene).await);
    queue.publish(&sent[10..20]).await;
    finish(first, 0).await;
    queue.publish(&sent[20..30]).await;
    finish(second, 0).await;
    queue.publish(&sent[30..]).await;
    scene.verify(third, &sent, &[]).await;
    assert!(!queue.is_ordered() || scene.effects().await.is_sorted(), "the events were reordered");
}

/// A purge costs only the waiting messages, whether or not a worker runs.
pub async fn reading_continues_after_a_purge(queue: &impl TestQueue) {
    if !queue.purge().await {
        return;
    }
    let sent = events(0..15, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    finish(started(&scene).await, 5).await;
    queue.publish(&events(100..105, 2)).await;
    queue.purge().await;
    queue.publish(&sent[5..10]).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(10).await;
    queue.purge().await;
    queue.publish(&sent[10..]).await;
    scene.verify(worker, &sent, &[]).await;
}

/// Deleting the group repeats no event whose key is pruned, whether or not a worker runs.
pub async fn a_deleted_group_resumes_after_pruning(queue: &impl TestQueue) {
    if !queue.delete_group().await {
        return;
    }
    let sent = events(0..15, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    finish(started(&scene).await, 5).await;
    finish(started(&scene).await, 0).await;
    scene.execute("DELETE FROM handstamp_inbox".into()).await;
    queue.delete_group().await;
    queue.publish(&sent[5..10]).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(10).await;
    queue.delete_group().await;
    queue.publish(&sent[10..]).await;
    scene.verify(worker, &sent, &[]).await;
}

/// A reread skips open, dropped and erased dead letters, but not a copy that the producer has resent.
pub async fn a_reread_applies_no_dead_letter(queue: &impl TestQueue) {
    if !queue.delete_group().await {
        return;
    }
    let scene = Scene::new(queue, &[]).await;
    let sent = ["bad-erased", "bad-dropped", "bad-resent", "bad-open"].map(|id| event(id, "unit"));
    let worker = started(&scene).await;
    scene.execute("CREATE TABLE early AS SELECT bookmark FROM handstamp_queues".into()).await;
    queue.publish(&sent).await;
    finish(worker, sent.len()).await;
    for letter in scene.dead_letters().await {
        if letter.payload.as_deref() != sent[3].payload() {
            let selection = Selection { letters: vec![letter.id], ..Selection::default() };
            replays::drop_letters(&scene.pool, &selection).await.expect("a drop");
        }
        if letter.payload.as_deref() == sent[0].payload() {
            erasure::erase(&scene.pool, None, &[letter.id]).await.expect("an erasure");
        }
    }
    scene.execute("UPDATE handstamp_queues SET bookmark = (SELECT bookmark FROM early)".into()).await;
    queue.publish(&sent[2..3]).await;
    queue.delete_group().await;
    let worker = scene.start(Fault::None);
    worker.controls.lock().is_fixed = true;
    scene.verify(worker, &sent[2..3], &["rejected"]).await;
}
