use std::sync::Arc;
use std::vec::IntoIter;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use rdkafka::Message;
use rdkafka::consumer::stream_consumer::StreamPartitionQueue;
use rdkafka::consumer::{DefaultConsumerContext, StreamConsumer};
use rdkafka::message::BorrowedMessage;
use shipped::Deposit;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::super::super::feed::{self, ACCOUNTS, PARTITIONS};
use super::super::Task;
use super::super::plain::{self, Offsets};

/// How many messages a channel holds. It exceeds a fetch of one partition, which would otherwise block the others.
const CAPACITY: usize = 20_000;

/// A decoded message.
#[derive(Clone, Debug, Default)]
pub struct Credit {
    pub event: String,
    pub deposit: Deposit,
    pub partition: i32,
    pub offset: i64,
}

/// Where the messages of a lane come from.
pub enum MessageSource {
    Channel(Arc<StreamConsumer>, mpsc::Receiver<Credit>),
    Queue(Arc<StreamConsumer>, StreamPartitionQueue<DefaultConsumerContext>),
    Memory(IntoIter<Credit>),
}

/// Creates six inlets for any number of partitions. Partition modulo 6 picks the inlet.
pub fn channels(task: &Task, offsets: Offsets) -> Result<Vec<MessageSource>> {
    let consumer = Arc::new(plain::join(task, offsets)?);
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..PARTITIONS).map(|_| mpsc::channel(CAPACITY)).unzip();
    let message_sources = receivers
        .into_iter()
        .map(|receiver| MessageSource::Channel(Arc::clone(&consumer), receiver))
        .collect();
    tokio::spawn(async move {
        let Err(error) = distribute(&consumer, &senders).await;
        eprintln!("stopped reading: {error}");
    });
    Ok(message_sources)
}

async fn distribute(consumer: &StreamConsumer, senders: &[mpsc::Sender<Credit>]) -> Result<!> {
    loop {
        let Ok(message) = consumer.recv().await.inspect_err(plain::report) else { continue };
        let credit = Credit::read(&message)?;
        drop(message);
        senders[usize::try_from(credit.partition)? % senders.len()].send(credit).await?;
    }
}

/// Creates one inlet per partition.
pub fn queues(task: &Task, offsets: Offsets) -> Result<Vec<MessageSource>> {
    let consumer = Arc::new(plain::join(task, offsets)?);
    let mut queues = Vec::new();
    for partition in 0..PARTITIONS {
        let queue = consumer.split_partition_queue(&task.source.topic, partition);
        queues
            .push(MessageSource::Queue(Arc::clone(&consumer), queue.context("a partition without a queue")?));
    }
    // Rebalances and errors arrive on the main queue, and no records arrive unless it is polled.
    tokio::spawn(async move {
        loop {
            if let Err(error) = consumer.recv().await {
                plain::report(&error);
            }
        }
    });
    Ok(queues)
}

/// Generates the contents of a topic with this many messages, by partition.
pub fn memory(messages: u64) -> Result<Vec<MessageSource>> {
    let mut partitions = vec![Vec::new(); usize::try_from(PARTITIONS)?];
    for number in 0..messages {
        let deposit = feed::deposit(number, ACCOUNTS)?;
        let partition = feed::partition(&deposit, PARTITIONS)?;
        let credits = &mut partitions[usize::try_from(partition)?];
        let offset = i64::try_from(credits.len())?;
        credits.push(Credit { event: Uuid::new_v4().to_string(), deposit, partition, offset });
    }
    Ok(partitions.into_iter().map(|credits| MessageSource::Memory(credits.into_iter())).collect())
}

impl MessageSource {
    /// Waits for a message, and also takes those already available. Takes none at the end of the input.
    pub async fn take(&mut self, most: usize) -> Result<Vec<Credit>> {
        let mut taken = Vec::new();
        let queue = match self {
            Self::Queue(_, queue) => queue,
            Self::Memory(credits) => return Ok(credits.take(most).collect()),
            Self::Channel(_, receiver) => {
                receiver.recv_many(&mut taken, most).await;
                return Ok(taken);
            }
        };
        while taken.len() < most {
            let next = if taken.is_empty() { Some(queue.recv().await) } else { queue.recv().now_or_never() };
            match next {
                Some(Ok(message)) => taken.push(Credit::read(&message)?),
                Some(Err(error)) => plain::report(&error),
                None => break,
            }
        }
        Ok(taken)
    }

    /// Returns the consumer that commits these offsets.
    pub fn consumer(&self) -> Option<&StreamConsumer> {
        match self {
            Self::Channel(consumer, _) | Self::Queue(consumer, _) => Some(consumer),
            Self::Memory(_) => None,
        }
    }
}

impl Credit {
    fn read(message: &BorrowedMessage<'_>) -> Result<Self> {
        let (event, deposit) = plain::read(message)?;
        Ok(Self {
            event: event.to_owned(),
            deposit,
            partition: message.partition(),
            offset: message.offset(),
        })
    }

    pub fn events(credits: &[Self]) -> Vec<&str> {
        credits.iter().map(|credit| &*credit.event).collect()
    }
}
