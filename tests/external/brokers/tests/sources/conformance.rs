//! The public conformance suite on every kind of queue.

use anyhow::Result;
use handstamp::source::async_trait;
use handstamp::testing::conformance::TestQueue;
use handstamp::{Message, NatsStream, RabbitMq, RedisStream};
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::pubsub::PubSubQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::redis::RedisQueue;
use handstamp_brokers::service_bus::ServiceBusQueue;
use handstamp_brokers::share_groups::ShareTopic;
use handstamp_brokers::sqs::Emulator::{ElasticMq, Moto};
use handstamp_brokers::sqs::SqsQueue;
use handstamp_brokers::{self as brokers, Queue, variable};

pub struct Tested<Q: Queue>(pub Q);

impl<Q: Queue> Drop for Tested<Q> {
    fn drop(&mut self) {
        let runtime = tokio::runtime::Handle::current();
        if let Err(error) = tokio::task::block_in_place(|| runtime.block_on(self.0.delete())) {
            eprintln!("{error}");
        }
    }
}

/// Adapts a fixture's source to running many tests at once.
trait Tune: Queue {
    fn tune(&self, source: Self::Source) -> Self::Source {
        source
    }
}

impl Tune for NatsQueue {}
impl Tune for RabbitQueue {}
impl Tune for RedisQueue {}
impl Tune for PubSubQueue {}
impl Tune for ServiceBusQueue {}
impl Tune for ShareTopic {}

impl Tune for SqsQueue {
    fn tune(&self, source: Self::Source) -> Self::Source {
        // moto serves one request at a time, so an extension can wait for seconds.
        if matches!(self.emulator, Moto) { source.hold(2 * brokers::sqs::HOLD) } else { source }
    }
}

/// Implements `TestQueue` for a fixture, given its misconfigured sources and any further methods.
macro_rules! test_queue {
    ($fixture:ty, $misconfigured:expr; $($method:tt)*) => {
        #[async_trait]
        impl TestQueue for Tested<$fixture> {
            type Source = <$fixture as Queue>::Source;

            fn source(&self) -> Self::Source {
                self.0.tune(self.0.source().expect("a source"))
            }

            async fn publish(&self, messages: &[Message]) {
                self.0.publish(messages).await.expect("the broker accepts the messages");
            }

            async fn recreate(&self) {
                self.0.delete().await.expect("the broker deletes the queue");
                self.0.declare().await.expect("the broker creates the queue");
            }

            async fn misconfigured(&self, secret: &str) -> Vec<Self::Source> {
                let sources: fn(&$fixture, &str) -> Result<Vec<Self::Source>> = $misconfigured;
                sources(&self.0, secret).expect("the sources")
            }

            $($method)*
        }
    };
}

test_queue! {
    RabbitQueue, |queue, secret| {
        let url = variable("RABBITMQ_URL")?.replace(":guest", &format!(":{secret}"));
        Ok(vec![brokers::rabbitmq::source("missing")?, RabbitMq::new(url, queue.name())])
    };
}

test_queue! {
    RedisQueue, |queue, secret| {
        let url = variable("REDIS_URL")?.replace("//", &format!("//app:{secret}@"));
        Ok(vec![brokers::redis::source("missing")?, RedisStream::new(url, queue.name())])
    };
}

test_queue! {
    SqsQueue, |queue, _| Ok(vec![brokers::sqs::source(queue.emulator, "missing")?]);

    fn payloads(&self) -> Vec<Vec<u8>> {
        vec!["<é \"𝄞\"\t\\&\n>".into(), vec![b'x'; 250_000]]
    }

    fn backlog_size(&self) -> usize {
        // moto scans the whole queue for each message.
        if matches!(self.0.emulator, Moto) { 200 } else { 1_500 }
    }

    fn is_ordered(&self) -> bool {
        // When a group's messages time out, moto redelivers the last one first.
        self.0.is_fifo && matches!(self.0.emulator, ElasticMq)
    }
}

test_queue! {
    PubSubQueue, |_, _| Ok(vec![brokers::pubsub::source("projects/test/subscriptions/missing")?]);
}

test_queue! {
    ServiceBusQueue, |queue, secret| {
        use brokers::service_bus::{connection_string, source, source_with};
        let wrong = connection_string()?.replace("SharedAccessKey=", &format!("SharedAccessKey={secret}"));
        Ok(vec![source("missing")?, source_with(&wrong, queue.name())])
    };

    fn payloads(&self) -> Vec<Vec<u8>> {
        vec![Vec::new(), (0..=255).collect(), vec![b'x'; 250_000]]
    }

    fn is_ordered(&self) -> bool {
        self.0.settings.requires_session
    }
}

test_queue! {
    ShareTopic, |_, _| Ok(vec![brokers::share_groups::source("missing")?]);

    fn is_ordered(&self) -> bool {
        false
    }
}

test_queue! {
    NatsQueue, |queue, secret| {
        let url = variable("NATS_URL")?.replace("//", &format!("//app:{secret}@"));
        Ok(vec![brokers::nats::source("missing")?, NatsStream::new(url, queue.name())])
    };

    fn payloads(&self) -> Vec<Vec<u8>> {
        // Headers count towards the server's limit of 1 MiB.
        vec![Vec::new(), (0..=255).collect(), vec![b'x'; (1 << 20) - 200]]
    }

    fn is_ordered(&self) -> bool {
        self.0.is_ordered()
    }
}

macro_rules! suites {
    ($($name:ident: $create:expr,)*) => {$(
        mod $name {
            use super::*;

            handstamp::testing::conformance::tests!(Tested($create.await.expect("a queue")));
        }
    )*};
}

suites! {
    rabbitmq_classic: RabbitQueue::create("classic"),
    rabbitmq_quorum: RabbitQueue::create("quorum"),
    redis: RedisQueue::create(),
    elasticmq_standard: SqsQueue::standard(ElasticMq),
    elasticmq_fifo: SqsQueue::fifo(ElasticMq),
    moto_standard: SqsQueue::standard(Moto),
    moto_fifo: SqsQueue::fifo(Moto),
    moto_sns: SqsQueue::behind_sns(),
    pubsub: PubSubQueue::create(),
    service_bus_queue: ServiceBusQueue::create(),
    service_bus_sessions: ServiceBusQueue::with_sessions(),
    service_bus_subscription: ServiceBusQueue::subscription(),
    share_groups: ShareTopic::create(2, 10),
    nats_ordered: NatsQueue::ordered(),
    nats_unordered: NatsQueue::unordered(),
}
