//! The limits of the worker's memory, and of what Service Bus accepts.

use std::time::Duration;

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Message, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::service_bus::{ServiceBusQueue, Settings};

use crate::calls::{WAIT, demand, numbered, opened, settle, take};

const LONG: Duration = Duration::from_mins(5);

#[tokio::test]
async fn large_messages_after_small_ones_stay_within_the_byte_budget() -> Result<()> {
    for requires_session in [false, true] {
        let queue =
            ServiceBusQueue::with_settings(Settings { requires_session, lock: LONG, ..Settings::default() })
                .await?;
        queue.publish(&numbered(0..50)).await?;
        queue
            .publish(&["x"; 12].map(|text| Message::builder().payload(text.repeat(240_000)).build()))
            .await?;
        let (source, mut demand) = (queue.source()?, demand());
        (demand.prefetch, demand.max_bytes) = (1_000, 1 << 20);
        assert_eq!(source.open(&demand).await?.closes_for_free, requires_session);
        let _small = take(&source, 50).await?;
        for _ in 0..3 {
            let large = take(&source, 4).await?;
            assert!(source.receive(9, WAIT).await?.is_empty());
            assert_eq!(settle(&source, &large, Settle::Ack).await, "Done");
        }
        queue.delete().await?;
    }
    Ok(())
}

async fn strict_queue() -> Result<ServiceBusQueue> {
    let other = "<UserMetadata>strict</UserMetadata>";
    ServiceBusQueue::with_settings(Settings { lock: LONG, other, ..Settings::default() }).await
}

#[tokio::test]
async fn on_the_fake_locks_are_renewed_singly_if_a_batch_is_refused() -> Result<()> {
    let queue = strict_queue().await?;
    queue.publish(&numbered(0..5)).await?;
    let source = opened(&queue).await?;
    let held = take(&source, 5).await?;
    assert_eq!(settle(&source, &held, Settle::Extend(LONG)).await, "Done");
    queue.delete().await
}

#[tokio::test]
async fn on_the_fake_message_not_found_is_an_empty_peek() -> Result<()> {
    let queue = strict_queue().await?;
    let source = opened(&queue).await?;
    assert_eq!(source.backlog().await?.messages, Some(0));
    assert!(source.done_until().await?.is_some());
    queue.delete().await
}
