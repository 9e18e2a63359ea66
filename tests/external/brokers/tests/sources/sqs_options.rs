use std::time::Duration;

use anyhow::Result;
use handstamp::Source;
use handstamp_brokers::Queue;
use handstamp_brokers::sqs::Emulator::ElasticMq;
use handstamp_brokers::sqs::SqsQueue;

use crate::calls::demand;

async fn warns_of_hold(queue: &SqsQueue, seconds: u64) -> Result<bool> {
    let terms = queue.source()?.hold(Duration::from_secs(seconds)).open(&demand()).await?;
    Ok(terms.warnings.concat().contains("set at least 10s"))
}

#[tokio::test]
async fn a_short_hold_is_reported_under_a_delivery_limit() -> Result<()> {
    let (queue, dead) = (SqsQueue::fifo(ElasticMq).await?, SqsQueue::fifo(ElasticMq).await?);
    assert!(!warns_of_hold(&queue, 9).await?);
    queue.redrive_to(&dead, 5).await?;
    assert!(warns_of_hold(&queue, 9).await?);
    assert!(!warns_of_hold(&queue, 10).await?);
    queue.delete().await?;
    dead.delete().await
}
