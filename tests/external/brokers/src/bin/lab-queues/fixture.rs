//! Creates a queue, prints its name, and deletes it when standard input closes.
//!
//! Each input line is a JSON array of `[event id, key, payload]` to publish. The reply is the queue's backlog.

use anyhow::{Result, bail};
use handstamp::Message;
use handstamp_brokers::Queue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::redis::RedisQueue;

/// RabbitMQ's default for quorum queues. Every restart counts against every prefetched message.
const DELIVERY_LIMIT: i32 = 20;

pub async fn run(broker: &str, restarts: i32) -> Result<()> {
    match broker {
        "rabbitmq" => {
            let arguments = [
                ("x-single-active-consumer", true.into()),
                ("x-delivery-limit", restarts.max(DELIVERY_LIMIT).into()),
            ];
            serve(RabbitQueue::with_arguments("quorum", &arguments).await?).await
        }
        "redis" => serve(RedisQueue::create().await?).await,
        #[cfg(feature = "nats")]
        "nats" => serve(handstamp_brokers::nats::NatsQueue::ordered().await?).await,
        // These are unordered, so that a new worker need not wait for a dead worker's deadlines.
        #[cfg(feature = "sqs")]
        "sqs" => {
            use handstamp_brokers::sqs::{Emulator, SqsQueue};
            serve(SqsQueue::standard(Emulator::ElasticMq).await?).await
        }
        #[cfg(feature = "pubsub")]
        "pubsub" => {
            let settings = serde_json::json!({ "expirationPolicy": {} });
            serve(handstamp_brokers::pubsub::PubSubQueue::with_settings(settings).await?).await
        }
        // Kafka's default delivery limit, however many restarts follow.
        #[cfg(feature = "share-groups")]
        "share-groups" => serve(handstamp_brokers::share_groups::ShareTopic::create(2, 5).await?).await,
        #[cfg(feature = "service-bus")]
        "service-bus" => {
            use handstamp_brokers::service_bus::{ServiceBusQueue, Settings};
            let max_deliveries = restarts.max(DELIVERY_LIMIT).unsigned_abs();
            serve(ServiceBusQueue::with_settings(Settings { max_deliveries, ..Settings::default() }).await?)
                .await
        }
        _ => bail!("this build has no client for `{broker}`"),
    }
}

/// Creates an ordered queue with the delivery limit that its broker has or suggests by default.
pub async fn run_with_default_limits(broker: &str) -> Result<()> {
    match broker {
        "rabbitmq" => serve(RabbitQueue::create("quorum").await?).await,
        #[cfg(feature = "sqs")]
        "sqs" => {
            use handstamp_brokers::sqs::{Emulator, SqsQueue};
            let (queue, dead) =
                (SqsQueue::fifo(Emulator::ElasticMq).await?, SqsQueue::fifo(Emulator::ElasticMq).await?);
            queue.redrive_to(&dead, 10).await?;
            serve(queue).await.and(dead.delete().await)
        }
        #[cfg(feature = "pubsub")]
        "pubsub" => {
            use handstamp_brokers::pubsub::PubSubQueue;
            let dead = PubSubQueue::create().await?;
            let policy = serde_json::json!({ "deadLetterTopic": dead.topic, "maxDeliveryAttempts": 5 });
            let settings = serde_json::json!({ "enableMessageOrdering": true, "deadLetterPolicy": policy });
            serve(PubSubQueue::with_settings(settings).await?).await.and(dead.delete().await)
        }
        #[cfg(feature = "service-bus")]
        "service-bus" => serve(handstamp_brokers::service_bus::ServiceBusQueue::with_sessions().await?).await,
        _ => run(broker, 0).await,
    }
}

async fn serve(queue: impl Queue) -> Result<()> {
    println!("{}", queue.name());
    let answered = answer(&queue).await;
    answered.and(queue.delete().await)
}

async fn answer(queue: &impl Queue) -> Result<()> {
    // This blocks only the main thread. The clients run on the runtime's workers.
    for line in std::io::stdin().lines() {
        let messages: Vec<_> = serde_json::from_str::<Vec<[String; 3]>>(&line?)?
            .into_iter()
            .map(|[event, key, payload]| {
                Message::builder().key(key).payload(payload).header("event_id", event).build()
            })
            .collect();
        queue.publish(&messages).await?;
        println!("{}", queue.backlog().await?);
    }
    Ok(())
}
