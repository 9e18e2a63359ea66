//! The tests in which an operator changes the broker or the deployment.

use std::time::Duration;

use super::scene::{Process, Scene, event, events, until};
use super::tap::Fault;
use super::{CanDeleteGroup, CanExpire, CanFilter, CanPurge, TestQueue};
use handstamp_inbox::dead_letters::{Selection, erasure, replays};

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
pub async fn reading_continues_after_a_purge(queue: &impl CanPurge) {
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
pub async fn a_deleted_group_resumes_after_pruning(queue: &impl CanDeleteGroup) {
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

/// A database that is restored from a backup reads again what it lost, whether or not a worker runs.
pub async fn a_restored_database_rereads_what_it_lost(queue: &impl CanDeleteGroup) {
    const TABLES: [&str; 3] = ["handstamp_inbox", "handstamp_queues", "effects"];
    let sent = events(0..300, 2);
    let scene = Scene::new(queue, &sent[..100]).await;
    finish(started(&scene).await, 100).await;
    let backup = TABLES.map(|table| format!("CREATE TABLE backup_{table} AS SELECT * FROM {table};"));
    scene
        .execute(format!("{} UPDATE backup_handstamp_queues SET seen_at = seen_at - 60", backup.concat()))
        .await;
    let restore =
        TABLES.map(|table| format!("DELETE FROM {table}; INSERT INTO {table} SELECT * FROM backup_{table};"));
    let restore = format!("BEGIN IMMEDIATE; {} COMMIT", restore.concat());

    queue.publish(&sent[100..200]).await;
    let worker = started(&scene).await;
    scene.until_applied(200).await;
    finish(worker, 100).await;
    scene.execute(restore.clone()).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(200).await;

    queue.publish(&sent[200..]).await;
    scene.until_applied(300).await;
    scene.execute(restore).await;
    scene.verify(worker, &sent, &[]).await;
}

/// A reread skips open, dropped and erased dead letters and their copies. It parks a copy that is sent after the drop.
pub async fn a_reread_applies_no_dead_letter(queue: &impl CanDeleteGroup) {
    let scene = Scene::new(queue, &[]).await;
    let sent = ["bad-erased", "bad-dropped", "bad-resent", "bad-open"].map(|id| event(id, "unit"));
    let worker = started(&scene).await;
    scene.execute("CREATE TABLE early AS SELECT bookmark FROM handstamp_queues".into()).await;
    queue.publish(&sent).await;
    queue.publish(&sent).await;
    finish(worker, 2 * sent.len()).await;
    // The time of a drop is stored in whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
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
    let resent = async || {
        scene.dead_letters().await.into_iter().find(|letter| letter.payload.as_deref() == sent[2].payload())
    };
    until("the later copy is parked", async || resent().await.is_some()).await;
    let letter = resent().await.expect("the copy");
    assert_eq!((&*letter.reason, scene.effects().await), ("resent", Vec::new()));
    let selection = Selection { letters: vec![letter.id], ..Selection::default() };
    replays::request(&scene.pool, &selection).await.expect("a replay");
    scene.verify(worker, &sent[2..3], &["rejected"]).await;
}

/// Messages that expire while no worker runs block no later one.
pub async fn reading_continues_after_an_expiry(queue: &impl CanExpire) {
    let sent = events(0..10, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    finish(started(&scene).await, 5).await;
    queue.publish_expired(&events(100..105, 2)).await;
    scene.execute("DELETE FROM handstamp_inbox".into()).await;
    queue.publish(&sent[5..]).await;
    scene.verify(scene.start(Fault::None), &sent, &[]).await;
}

/// The operator's filter stays in force and repeats nothing, whether or not a worker runs.
pub async fn a_changed_filter_is_kept(queue: &impl CanFilter) {
    let sent = events(0..15, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    finish(started(&scene).await, 5).await;
    scene.execute("DELETE FROM handstamp_inbox".into()).await;
    queue.publish_excluded("first", event("first", "unit")).await;
    queue.publish(&sent[5..10]).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(10).await;
    queue.publish_excluded("second", event("second", "unit")).await;
    queue.publish(&sent[10..]).await;
    scene.verify(worker, &sent, &[]).await;
}

/// A worker whose database fails returns its ordering units, and another worker applies them. `tests!` must name this
/// case, because a source that prefetches under a delivery limit may keep its messages.
pub async fn a_worker_without_a_database_hands_over(queue: &impl TestQueue) {
    let (failing, working) = (Scene::new(queue, &[]).await, Scene::new(queue, &[]).await);
    let (first, sent) = (started(&failing).await, events(0..6, 1));
    failing.set_failing(&["inbox", "queues", "dead_letters"], true).await;
    queue.publish(&sent).await;
    until("the first worker holds a message", async || !first.controls.lock().received.is_empty()).await;
    working.verify(working.start(Fault::None), &sent, &[]).await;
    assert!(!queue.is_ordered() || working.effects().await.is_sorted(), "the events were reordered");
    first.kill().await;
}
