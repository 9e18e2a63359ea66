//! One worker's use of a consumer, from `open` to `close`.

use std::mem;
use std::time::{Duration, SystemTime};

use async_nats::{StatusCode, Subject};
use handstamp_core::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError};
use handstamp_core::sync::lock;
use serde_json::json;
use tokio::sync::Mutex;

use crate::consumer::Consumer;
use crate::reader::{Pin, Reader};
use crate::returned::Returned;

pub(crate) struct Session {
    consumer: Consumer,
    reader: Mutex<Reader>,
    pin: Pin,
    /// Deliveries that `close` returns, once no pull of this session can receive them again.
    released: std::sync::Mutex<Vec<Subject>>,
    /// A time, and the stream's last sequence at that time.
    checkpoint: Mutex<Option<(SystemTime, u64)>>,
}

impl Session {
    pub async fn new(consumer: Consumer, demand: &Demand, lost: u64) -> Result<Self, SourceError> {
        Ok(Self {
            reader: Mutex::new(Reader::new(&consumer, demand, lost).await?),
            consumer,
            pin: Pin::default(),
            released: std::sync::Mutex::default(),
            checkpoint: Mutex::default(),
        })
    }

    pub async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<Subject>>, SourceError> {
        self.reader.lock().await.receive(&self.consumer, &self.pin, room, wait).await
    }

    /// Returns a result that applies to all of these deliveries.
    pub async fn settle(&self, subjects: &[&Subject], how: Settle) -> Settled {
        let result = match how {
            Settle::Ack => self.acknowledge(subjects).await,
            Settle::Extend(_) => self.extend(subjects).await,
            Settle::Release => {
                lock(&self.released).extend(subjects.iter().copied().cloned());
                Ok(Settled::Done)
            }
        };
        result.unwrap_or_else(|error| {
            if self.consumer.is_current() { Settled::Failed(error) } else { Settled::Expired }
        })
    }

    async fn acknowledge(&self, subjects: &[&Subject]) -> Result<Settled, SourceError> {
        // The server matches an acknowledgement by name and sequence alone. In a recreated stream, it would remove
        // another message.
        self.consumer.info().await?;
        match self.send(subjects, "+ACK").await {
            Ok(()) => Ok(Settled::Done),
            // After a reset, the server ignores an acknowledgement until it has redelivered the message. A worker
            // that kept retrying could have no room left to receive it.
            Err(SourceError::Unavailable(_)) => Ok(Settled::Expired),
            Err(error) => Err(error),
        }
    }

    async fn extend(&self, subjects: &[&Subject]) -> Result<Settled, SourceError> {
        self.consumer.check_current()?;
        if self.consumer.opened.config.is_pinned() && !self.renew_pin().await? {
            return Ok(Settled::Expired);
        }
        self.send(subjects, "+WPI").await.map(|()| Settled::Done)
    }

    /// Returns whether the worker still has the pin. Only a pull renews it, and a worker without room sends none, so
    /// this sends one that no message fits.
    async fn renew_pin(&self) -> Result<bool, SourceError> {
        let Some(pin) = lock(&self.pin).clone() else { return Ok(false) };
        let (connection, group) = (&self.consumer.connection, self.consumer.priority_group());
        let request = json!({ "batch": 1, "max_bytes": 1, "expires": 1_000_000, "group": group, "id": pin });
        let status =
            connection.client.request(self.consumer.pull_subject(), request.to_string().into()).await;
        let status = status.map_err(|error| connection.classify("to renew the pin", &error))?;
        Ok(status.status != Some(StatusCode::PIN_ID_MISMATCH))
    }

    /// Sends `verb` for each delivery. The server processes them in order, so only the last needs a confirmation.
    async fn send(&self, subjects: &[&Subject], verb: &'static str) -> Result<(), SourceError> {
        let Some((&last, others)) = subjects.split_last() else { return Ok(()) };
        let connection = &self.consumer.connection;
        for &subject in others {
            connection
                .client
                .publish(subject.clone(), verb.into())
                .await
                .map_err(SourceError::unavailable)?;
        }
        let confirmation = connection.client.request(last.clone(), verb.into()).await;
        confirmation.map(drop).map_err(|error| connection.classify(verb, &error))
    }

    pub async fn backlog(&self) -> Result<Backlog, SourceError> {
        let info = self.consumer.info().await?;
        let mut backlog = Backlog::default();
        backlog.messages = Some(info.num_pending);
        backlog.bookmark = self.consumer.bookmark(&info);
        Ok(backlog)
    }

    /// Compares sequences with earlier observations, so that the server's clock does not matter.
    pub async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let mut checkpoint = self.checkpoint.lock().await;
        let now = SystemTime::now();
        let stream = self.consumer.stream_info().await?;
        let complete_at = stream.staleness().and_then(|staleness| now.checked_sub(staleness));
        let info = self.consumer.info().await?;
        let passed = checkpoint.take_if(|(_, sequence)| info.floor() >= *sequence);
        *checkpoint = checkpoint.or(complete_at.map(|time| (time, stream.state.last_seq)));
        Ok(complete_at.filter(|_| info.is_drained()).or(passed.map(|(time, _)| time)))
    }

    /// Returns the unfinished messages, then the pin. Notes the messages in `returned`.
    pub async fn close(&self, returned: &std::sync::Mutex<Option<Returned>>) -> Result<(), SourceError> {
        self.consumer.check_current()?;
        let unseen = self.reader.lock().await.stop().await;
        let mut subjects = mem::take(&mut *lock(&self.released));
        subjects.extend(unseen);
        let pin = lock(&self.pin).take();
        // A worker that has lost the pin would return its successor's messages.
        if pin.is_some() || !self.consumer.opened.config.is_pinned() {
            if !subjects.is_empty() {
                match Returned::new(&self.consumer, &subjects).await {
                    Ok(noted) => *lock(returned) = Some(noted),
                    Err(error) => tracing::warn!(
                        stream = self.consumer.spec.stream,
                        messages = subjects.len(),
                        %error,
                        "failed to check whether the stream still has the unfinished messages"
                    ),
                }
            }
            self.send(&subjects.iter().collect::<Vec<_>>(), "-NAK").await?;
        }
        match pin {
            Some(pin) => self.consumer.unpin(&pin).await,
            None => Ok(()),
        }
    }
}
