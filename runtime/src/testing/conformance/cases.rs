//! The tests of the suite.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{sleep, timeout};

use super::TestQueue;
use super::scene::{Process, Scene, demand, event, events, open, receive, until};
use super::tap::{Fault, event_id};
use crate::queue::erase;
use crate::{Message, WorkerError};
use handstamp_core::source::{Delivery, Settle, Source};
use handstamp_flow::Order;
use handstamp_inbox::dead_letters::{Selection, replays};

/// Payloads and headers arrive as published, and a malformed message is parked whole.
pub async fn messages_arrive_unchanged(queue: &impl TestQueue) {
    let message = |(number, payload)| {
        let headers =
            Message::builder().header("event_id", format!("event-{number}")).header("Note", "é \"x\"");
        headers.key("unit").payload(payload).build()
    };
    let sent: Vec<_> = queue.payloads().into_iter().enumerate().map(message).collect();
    let scene = Scene::new(queue, &[&[event("malformed", "other")], &*sent].concat()).await;
    let worker = scene.start(Fault::None);
    let controls = Arc::clone(&worker.controls);
    scene.verify(worker, &sent, &["decode"]).await;
    assert_eq!(scene.dead_letters().await[0].payload.as_deref(), Some(&b"malformed"[..]));
    let record = controls.lock();
    for sent in &sent {
        let received = record
            .received
            .iter()
            .find(|message| event_id(message) == event_id(sent))
            .expect("the message was not delivered");
        assert!(received.payload() == sent.payload(), "the payload of {} changed", event_id(sent));
        for header in &sent.headers() {
            assert!(
                (&received.headers()).into_iter().any(|other| other == header),
                "{received:?} lacks a header"
            );
        }
    }
}

/// Workers are killed between commit and acknowledgement, in the middle of a backlog, and before a commit.
pub async fn kills_lose_and_repeat_nothing(queue: &impl TestQueue) {
    let sent = [events(0..200, 50), vec![event("hangs", "last")]].concat();
    let scene = Scene::new(queue, &sent[..200]).await;
    for (fault, acked) in [(Fault::SwallowAcks, 1), (Fault::None, 30)] {
        let worker = scene.start(fault);
        until("the worker commits", async || worker.controls.lock().acked() >= acked).await;
        worker.kill().await;
    }
    let worker = scene.start(Fault::None);
    scene.until_applied(200).await;
    queue.publish(&sent[200..]).await;
    until("the handler hangs", async || worker.controls.lock().hangs > 0).await;
    worker.kill().await;
    let worker = scene.start(Fault::None);
    worker.controls.lock().is_fixed = true;
    scene.verify(worker, &sent, &[]).await;
}

/// One event under two broker ids has one effect, and is no collision.
pub async fn a_republished_event_applies_once(queue: &impl TestQueue) {
    let sent = events(0..10, 3);
    let scene = Scene::new(queue, &[sent.clone(), sent.clone()].concat()).await;
    let worker = scene.start(Fault::None);
    until("both copies are acknowledged", async || worker.controls.lock().acked() >= 20).await;
    scene.verify(worker, &sent, &[]).await;
}

/// An outage that outlasts several deadlines and a restart uses up at most one delivery of each message.
pub async fn a_database_outage_loses_nothing(queue: &impl TestQueue) {
    let (scene, sent) = (Scene::new(queue, &[]).await, events(0..30, 5));
    let worker = scene.start(Fault::None);
    until("the worker receives", async || worker.controls.lock().receives > 0).await;
    scene.set_failing(&["inbox", "queues"], true).await;
    queue.publish(&sent).await;
    until("messages arrive", async || !worker.controls.lock().received.is_empty()).await;
    let max_hold = scene.terms.max_hold.filter(|max| *max <= Duration::from_secs(30)).unwrap_or_default();
    sleep(3 * scene.hold + max_hold).await;
    let restarted = scene.start(Fault::None);
    let controls = Arc::clone(&restarted.controls);
    assert!(
        matches!(restarted.ended().await, Some(Err(WorkerError::Database(_)))),
        "a worker started during the outage"
    );
    assert_eq!(
        (controls.lock().receives, worker.controls.lock().acked()),
        (0, 0),
        "a worker received or acknowledged during the outage"
    );
    let received = worker.controls.lock().received.clone();
    for message in &received {
        assert_eq!(
            received.iter().filter(|other| event_id(other) == event_id(message)).count(),
            1,
            "{} was redelivered while the worker held it",
            event_id(message)
        );
    }
    scene.set_failing(&["inbox", "queues"], false).await;
    scene.verify(worker, &sent, &[]).await;
}

/// A message whose dead letter cannot be written stays in the queue.
pub async fn nothing_is_acknowledged_before_its_commit(queue: &impl TestQueue) {
    let scene = Scene::new(queue, &[event("bad", "unit")]).await;
    scene.set_failing(&["dead_letters"], true).await;
    let worker = scene.start(Fault::None);
    until("the message arrives", async || !worker.controls.lock().received.is_empty()).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(worker.controls.lock().acked(), 0, "the message was acknowledged without a dead letter");
    scene.set_failing(&["dead_letters"], false).await;
    until("it is acknowledged", async || worker.controls.lock().acked() > 0).await;
    scene.verify(worker, &[], &["rejected"]).await;
}

/// Neither a message whose handler takes three deadlines nor those behind it are delivered again.
pub async fn a_slow_handler_keeps_its_messages(queue: &impl TestQueue) {
    let sent = [events(0..20, 1), vec![event("hangs", "unit-0")], events(20..25, 1)].concat();
    let scene = Scene::new(queue, &[]).await;
    let workers = [scene.start(Fault::None), scene.start(Fault::None)];
    let controls = workers.each_ref().map(|worker| Arc::clone(&worker.controls));
    until("both workers receive", async || controls.iter().all(|control| control.lock().receives > 0)).await;
    queue.publish(&sent).await;
    until("the handler hangs", async || controls.iter().any(|control| control.lock().hangs > 0)).await;
    sleep((3 * scene.hold).min(Duration::from_secs(25))).await;
    for control in &controls {
        control.lock().is_fixed = true;
    }
    scene.until_applied(sent.len()).await;
    let [first, second] = workers;
    first.stop().await.expect("the worker failed");
    scene.verify(second, &sent, &[]).await;
    assert_eq!(
        controls.iter().map(|control| control.lock().received.len()).sum::<usize>(),
        sent.len(),
        "held messages were redelivered"
    );
}

/// A worker resumes with expired deliveries after another may have taken over.
pub async fn a_frozen_worker_harms_nothing(queue: &impl TestQueue) {
    let sent = events(0..40, 1);
    let scene = Scene::new(queue, &sent[..20]).await;
    let frozen = scene.start(Fault::Freeze);
    until("messages arrive", async || !frozen.controls.lock().received.is_empty()).await;
    let other = scene.start(Fault::None);
    sleep(2 * scene.hold + Duration::from_secs(1)).await;
    queue.publish(&sent[20..]).await;
    frozen.controls.lock().fault = Fault::None;
    until("the late acknowledgement", async || frozen.controls.lock().acked() > 0).await;
    frozen.stop().await.expect("the worker failed");
    scene.verify(other, &sent, &[]).await;
    assert!(
        !queue.is_ordered() || scene.effects().await.is_sorted(),
        "the events were reordered: {:?}",
        scene.effects().await
    );
}

async fn receive_one<S: Source>(source: &S) -> Delivery<S::Receipt> {
    let received = async {
        loop {
            if let Some(delivery) = receive(source, Duration::from_secs(1)).await {
                return delivery;
            }
        }
    };
    timeout(Duration::from_mins(1), received).await.expect("the message was not delivered")
}

/// A receipt from an earlier connection settles no other message, and the worker reconnects.
pub async fn reading_resumes_after_a_lost_connection(queue: &impl TestQueue) {
    let (scene, sent) = (Scene::new(queue, &[event("earlier", "unit")]).await, events(0..20, 4));
    let (source, _) = open(queue).await;
    let old = receive_one(&source).await;
    source.settle(&[&old.receipt], Settle::Ack).await;
    source.close().await;
    queue.publish(&sent).await;
    source.open(&demand()).await.expect("`open` failed after `close`");
    let new = receive_one(&source).await;
    source.settle(&[&old.receipt], Settle::Ack).await;
    source.settle(&[&new.receipt], Settle::Release).await;
    source.close().await;
    let worker = scene.start(Fault::Disconnect);
    until("the worker reconnects", async || worker.controls.lock().opens > 1).await;
    scene.verify(worker, &sent, &[]).await;
}

/// When part of an acknowledgement fails, the worker repeats only that part.
pub async fn failed_acknowledgements_are_repeated(queue: &impl TestQueue) {
    let sent = events(0..6, 6);
    let scene = Scene::new(queue, &sent).await;
    let worker = scene.start(Fault::FailOddAcks);
    let controls = Arc::clone(&worker.controls);
    scene.verify(worker, &sent, &[]).await;
    let acks = controls.lock().acks.concat();
    let counts: Vec<_> =
        sent.iter().map(|message| acks.iter().filter(|id| **id == event_id(message)).count()).collect();
    assert_eq!(counts, [1, 2, 1, 2, 1, 2], "the acknowledgements per event differ");
}

/// One rejected message of a batch is parked, and can be replayed.
pub async fn a_bad_message_alone_is_parked(queue: &impl TestQueue) {
    let sent = [events(0..50, 10), vec![event("bad", "unit-0")], events(50..70, 10)].concat();
    let scene = Scene::new(queue, &sent).await;
    let worker = scene.start(Fault::None);
    until("all are acknowledged", async || worker.controls.lock().acked() >= sent.len()).await;
    assert_eq!(
        (scene.effects().await.len(), scene.dead_letters().await.len()),
        (70, 1),
        "the numbers of effects and dead letters differ"
    );
    worker.controls.lock().is_fixed = true;
    let rejected = Selection { reason: Some("rejected".into()), ..Selection::default() };
    replays::request(&scene.pool, &rejected).await.expect("a replay request");
    scene.verify(worker, &sent, &[]).await;
}

/// A message that kills every worker is parked by its fifth delivery, and those with other keys are applied.
pub async fn a_crashing_message_is_parked(queue: &impl TestQueue) {
    let good = events(0..20, 2);
    let scene = Scene::new(queue, &[&good[..10], &[event("hangs", "unit-2")], &good[10..]].concat()).await;
    for _ in 0..5 {
        let worker = scene.start(Fault::None);
        let hangs = || worker.controls.lock().hangs > 0;
        until("the message runs or is parked", async || hangs() || !scene.dead_letters().await.is_empty())
            .await;
        if !hangs() {
            return scene.verify(worker, &good, &["crashed"]).await;
        }
        worker.kill().await;
    }
    panic!(
        "the message was not parked: the source must set `redelivered`, and keep headers equal across deliveries"
    );
}

/// Workers whose handler fails are killed more often than the delivery limit allows. Every message survives, in order.
pub async fn a_restart_loop_costs_no_message(queue: &impl TestQueue) {
    let sent = [vec![event("waits", "unit-0")], events(0..40, 1)].concat();
    let scene = Scene::new(queue, &sent).await;
    for _ in 0..scene.terms.delivery_limit.map_or(2, |limit| limit.min(25) + 1) {
        let worker = scene.start(Fault::None);
        until("the worker receives", async || worker.controls.lock().receives > 0).await;
        sleep(scene.hold.min(Duration::from_secs(1))).await;
        worker.kill().await;
    }
    let worker = scene.start(Fault::None);
    worker.controls.lock().is_fixed = true;
    scene.verify(worker, &sent, &[]).await;
    let expected: Vec<_> = sent.iter().map(event_id).collect();
    assert!(!queue.is_ordered() || scene.effects().await == expected, "the messages were reordered");
}

/// Each unit stays in order through retries, a kill and a second worker. An unordered queue must still apply each once.
pub async fn order_survives_retries_and_kills(queue: &impl TestQueue) {
    let kind = |number| if number % 10 == 5 { "flaky" } else { "event" };
    let sent: Vec<_> = (0..90)
        .map(|number| event(&format!("{}-{number}", kind(number)), &format!("unit-{}", number % 3)))
        .collect();
    let scene = Scene::new(queue, &sent).await;
    let first = scene.start(Fault::None);
    scene.until_applied(1).await;
    let second = scene.start(Fault::None);
    scene.until_applied(30).await;
    first.kill().await;
    scene.verify(second, &sent, &[]).await;
    let numbers: Vec<u32> =
        scene.effects().await.iter().filter_map(|id| id.split_once('-')?.1.parse().ok()).collect();
    let is_ordered = (0..3).all(|unit| numbers.iter().filter(|number| *number % 3 == unit).is_sorted());
    assert!(is_ordered || !queue.is_ordered(), "a unit was reordered: {numbers:?}");
}

/// With `order = key`, or `order = none` on a queue without order, a message that keeps failing delays only its own key.
pub async fn a_blocked_unit_blocks_no_other(queue: &impl TestQueue) {
    let sent = [vec![event("waits", "blocked"), event("behind", "blocked")], events(0..40, 40)].concat();
    let scene = Scene::new(queue, &sent).await;
    let order = if queue.is_ordered() { Order::Key } else { Order::None };
    let worker = Process::spawn(&scene.pool, erase(queue.source()), Fault::None, order);
    scene.until_applied(40).await;
    worker.controls.lock().is_fixed = true;
    scene.verify(worker, &sent, &[]).await;
    assert!(
        !queue.is_ordered() || scene.effects().await[40..] == ["waits", "behind"],
        "the blocked unit was reordered"
    );
}

/// A shutdown during a long poll acknowledges what is committed, and returns the rest.
pub async fn shutdown_releases_unfinished_messages(queue: &impl TestQueue) {
    let sent = [events(0..10, 2), vec![event("hangs", "unit-0")]].concat();
    let scene = Scene::new(queue, &sent[..10]).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(10).await;
    queue.publish(&sent[10..]).await;
    until("the handler hangs", async || worker.controls.lock().hangs > 0).await;
    worker.stop().await.expect("the worker failed");
    let worker = scene.start(Fault::None);
    let controls = Arc::clone(&worker.controls);
    controls.lock().is_fixed = true;
    scene.verify(worker, &sent, &[]).await;
    assert_eq!(
        controls.lock().received.iter().map(event_id).collect::<Vec<_>>(),
        ["hangs"],
        "other messages than the unfinished one were redelivered"
    );
}

/// The worker holds a bounded part of a backlog and processes it in batches. An idle source waits for messages.
pub async fn a_backlog_is_bounded_and_batched(queue: &impl TestQueue) {
    let sent = events(0..queue.backlog_size(), 100);
    let scene = Scene::new(queue, &sent).await;
    let worker = scene.start(Fault::None);
    scene.until_applied(sent.len()).await;
    let receives = worker.controls.lock().receives;
    sleep(Duration::from_secs(2)).await;
    {
        let record = worker.controls.lock();
        assert!(record.receives - receives < 20, "`receive` does not wait for messages");
        assert!(record.max_in_flight <= 1_000, "the worker held {} messages", record.max_in_flight);
        assert!(record.acks.iter().any(|batch| batch.len() >= 10), "no batch formed");
    }
    scene.verify(worker, &sent, &[]).await;
}

/// `done_until` does not pass a message that waits in the queue, or that another process holds.
pub async fn a_backlog_holds_back_retention(queue: &impl TestQueue) {
    let sent = [event("waits", "unit")];
    let (scene, published) = (Scene::new(queue, &sent).await, SystemTime::now());
    let (observer, _) = open(queue).await;
    let check = async || {
        for _ in 0..4 {
            sleep(Duration::from_millis(300)).await;
            assert!(
                observer
                    .done_until()
                    .await
                    .expect("`done_until` failed")
                    .is_none_or(|time| time <= published),
                "`done_until` is later than a message that waits"
            );
        }
    };
    check().await;
    let worker = scene.start(Fault::None);
    until("the message arrives", async || !worker.controls.lock().received.is_empty()).await;
    check().await;
    observer.close().await;
    worker.controls.lock().is_fixed = true;
    scene.verify(worker, &sent, &[]).await;
}

/// A running worker reads a recreated queue, and no new message has the id of an old one.
pub async fn a_recreated_queue_starts_afresh(queue: &impl TestQueue) {
    let sent = events(0..10, 2);
    let scene = Scene::new(queue, &sent[..5]).await;
    let worker = scene.start(Fault::None);
    let controls = Arc::clone(&worker.controls);
    scene.until_applied(5).await;
    queue.recreate().await;
    queue.publish(&sent[5..]).await;
    scene.verify(worker, &sent, &[]).await;
    let received = &controls.lock().received;
    for message in received.iter().filter(|message| message.id().is_some()) {
        assert!(
            received
                .iter()
                .all(|other| (other.id() == message.id()) == (event_id(other) == event_id(message))),
            "{} shares its id with another event, or has two ids",
            event_id(message)
        );
    }
}

/// A missing queue or a wrong password fails the startup with an error that names the source and no secret.
pub async fn misconfiguration_is_named(queue: &impl TestQueue) {
    let (scene, secret) = (Scene::new(queue, &[]).await, "wrong-s3cret");
    let sources = queue.misconfigured(secret).await;
    assert!(!sources.is_empty(), "`misconfigured` must return at least one source");
    for source in sources {
        let name = source.name();
        let error = Process::spawn(&scene.pool, erase(source), Fault::None, Order::Partition)
            .stop()
            .await
            .expect_err("the worker started with a misconfigured source");
        assert!(
            matches!(&error, WorkerError::Configuration(text) if text.contains(&name)),
            "expected a configuration error that names {name}, got {error:?}"
        );
        assert!(!format!("{error} {error:?}").contains(secret), "the error contains the password");
    }
}
