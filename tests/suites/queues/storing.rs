//! Batches of messages that `mode = stored` persists.

use std::future::pending;

use handstamp::Message;
use handstamp_inbox::apply::{Batch, Consumer, Origin, QueueOrigin};
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::WaitingRow;

use crate::fixture::{QueueFixture, handler};

handler!(stored, key = header("event_id"), mode = stored);

/// Stores one batch, and returns all stored messages, oldest first.
async fn store(fixture: &QueueFixture, messages: &[Message]) -> Vec<WaitingRow> {
    let consumer = Consumer::of::<stored>(&());
    consumers::register(fixture.pool(), &consumer.registration(None, &[])).await.expect("a registration");
    let job = Batch { origin: Origin::Queue(QueueOrigin::from("events")), ..Batch::direct() };
    let (connections, messages) = (Connections::of(fixture.pool()), Vec::from_iter(messages));
    consumer.run(&connections, &messages, &job, Box::pin(pending())).await.expect("a stored batch");
    let selection = Selection { reason: Some("stored".into()), ..Selection::default() };
    dead_letters::select(fixture.pool(), &selection, 100).await.expect("the rows").into_iter().rev().collect()
}

fn event(id: &str) -> Message {
    Message::builder().id(id).header("event_id", id).key("key").payload("{}").build()
}

fn ids(rows: &[WaitingRow]) -> Vec<&str> {
    rows.iter().filter_map(|row| row.message_id.as_deref()).collect()
}

#[tokio::test]
async fn a_batch_is_stored_whole() {
    let full = Message::builder().id("m\0").key([0, 255]).payload(b"\0\xff").null_header("x").timestamp(7);
    let sent = [(full, "1"), (Message::builder(), "2"), (Message::builder().key("").payload(""), "3")]
        .map(|(message, id)| message.header("event_id", id).build());
    let rows = store(&QueueFixture::new().await, &sent).await;
    assert_eq!(rows.len(), 3);
    for (row, sent) in rows.iter().zip(&sent) {
        let kept = row.message();
        assert_eq!(
            (kept.id(), kept.key(), kept.payload(), kept.headers(), kept.timestamp(), row.source.as_deref()),
            (sent.id(), sent.key(), sent.payload(), sent.headers(), sent.timestamp(), Some("events"))
        );
    }
}

#[tokio::test]
async fn repeats_and_dead_letters_leave_the_rest_of_a_batch_in_order() {
    let (fixture, keyless) = (QueueFixture::new().await, Message::builder().payload("{}").build());
    let batch = [event("a"), event("b"), keyless, event("c"), event("c"), event("a"), event("d")];
    assert_eq!(ids(&store(&fixture, &batch).await), ["a", "b", "c", "d"]);
    assert_eq!(fixture.dead_letters().await.len(), 1);
}

#[tokio::test]
async fn a_resent_message_whose_row_is_closed_keeps_its_place_in_the_batch() {
    let fixture = QueueFixture::new().await;
    store(&fixture, &[event("b")]).await;
    fixture
        .execute(
            "UPDATE handstamp.dead_letters SET closed_at = now(), outcome = 'replayed', replay_at = NULL",
        )
        .await;
    assert_eq!(ids(&store(&fixture, &["a", "b", "c"].map(event)).await), ["a", "b", "c"]);
}

#[tokio::test]
async fn a_resent_message_that_was_dropped_is_parked_and_the_rest_is_stored() {
    let fixture = QueueFixture::new().await;
    store(&fixture, &[event("b")]).await;
    fixture
        .execute("UPDATE handstamp.dead_letters SET closed_at = now(), outcome = 'dropped', replay_at = NULL")
        .await;
    assert_eq!(ids(&store(&fixture, &["a", "b", "c"].map(event)).await), ["a", "c"]);
    let letters = fixture.dead_letters().await;
    assert_eq!((ids(&letters), &*letters[0].reason), (vec!["b"], "resent"));
}
