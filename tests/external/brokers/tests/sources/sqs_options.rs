use std::time::Duration;

use anyhow::Result;
use handstamp::aws_sdk_sqs::Client;
use handstamp::aws_sdk_sqs::config::{Credentials, Region};
use handstamp::{Source, Sqs};
use handstamp_brokers::sqs::Emulator::ElasticMq;
use handstamp_brokers::sqs::SqsQueue;
use handstamp_brokers::{Queue, variable};

use crate::calls::{demand, numbered, numbers, take};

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

#[tokio::test]
async fn a_client_built_from_the_re_exports_receives() -> Result<()> {
    let queue = SqsQueue::standard(ElasticMq).await?;
    queue.publish(&numbered(0..1)).await?;
    let loader = Sqs::config_loader()
        .endpoint_url(variable("ELASTICMQ_URL")?)
        .region(Region::new("us-east-1"))
        .credentials_provider(Credentials::new("test", "test", None, None, "test"));
    let source = Sqs::new(queue.name()).client(Client::new(&Box::pin(loader.load()).await));
    source.open(&demand()).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [0]);
    queue.delete().await
}
