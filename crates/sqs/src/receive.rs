//! The requests of one `receive`.

use std::time::{Duration, Instant};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::MessageSystemAttributeName;
use futures_util::future::join_all;
use handstamp_core::source::{Delivery, SourceError};
use uuid::Uuid;

use crate::client::{CALL_TIMEOUT, MAX_BATCH, MAX_PARALLEL, call};
use crate::delivery::{Format, SqsReceipt};

/// How long one `receive` keeps starting requests after its first message.
const FILL_TIME: Duration = Duration::from_millis(100);
/// SQS gives messages to an abandoned long poll, so a shutdown has to wait for it.
const MAX_WAIT: Duration = Duration::from_secs(3);
const MIN_WAIT: Duration = Duration::from_secs(1);
/// A dead worker's poll uses up a delivery of each message whose hold ends during it, so polls are much shorter.
const POLLS_PER_HOLD: u32 = 10;

pub(crate) type Received = Result<Vec<Delivery<SqsReceipt>>, SourceError>;

pub(crate) struct Receive {
    pub client: Client,
    pub url: String,
    pub format: Format,
    pub hold: Duration,
    pub max_bytes: usize,
}

impl Receive {
    pub async fn run(self, room: usize, wait: Duration) -> Received {
        // A short poll samples only some servers, and would spin on an idle queue.
        let wait = wait.min(self.hold / POLLS_PER_HOLD).clamp(MIN_WAIT, MAX_WAIT);
        let mut received = self.receive_batch(room, wait, wait + CALL_TIMEOUT).await?;
        let (started, mut requested) = (Instant::now(), MAX_BATCH);
        // Fill the rest with parallel requests. A FIFO queue gives each group to only one of them.
        while received.len() * 2 >= requested && started.elapsed() < FILL_TIME {
            let largest = received.iter().map(|delivery| delivery.message.size()).fold(1, usize::max);
            let fits = room.min(self.max_bytes / largest);
            let wanted = fits.saturating_sub(received.len()).min(MAX_PARALLEL * MAX_BATCH);
            // The worker cannot extend what this call has not returned.
            let limit = (self.hold / 3).clamp(Duration::from_secs(2), CALL_TIMEOUT);
            let requests = (0..wanted)
                .step_by(MAX_BATCH)
                .map(|taken| self.receive_batch(wanted - taken, Duration::ZERO, limit));
            let before = received.len();
            // Returning an error would discard messages. If it persists, the next call reports it.
            received.extend(join_all(requests).await.into_iter().flatten().flatten());
            requested += wanted;
            if received.len() == before {
                break;
            }
        }
        Ok(received)
    }

    async fn receive_batch(&self, room: usize, wait: Duration, limit: Duration) -> Received {
        let (client, url) = (&self.client, &self.url);
        let request = client
            .receive_message()
            .queue_url(url)
            .set_max_number_of_messages(room.min(MAX_BATCH).try_into().ok())
            .wait_time_seconds(seconds(wait))
            .visibility_timeout(seconds(self.hold))
            .message_attribute_names("All")
            .message_system_attribute_names(MessageSystemAttributeName::All)
            // The SDK's retries reuse this id, so a lost response does not block its groups.
            .set_receive_request_attempt_id(self.format.is_fifo.then(|| Uuid::now_v7().to_string()));
        let messages = call(url, limit, request.send()).await?.messages.unwrap_or_default();
        Ok(messages.into_iter().map(|message| self.format.delivery(message)).collect())
    }
}

/// Returns a warning for a queue with a delivery limit, if even the shortest poll is too long for this hold.
pub(crate) fn short_hold_warning(hold: Duration) -> Option<String> {
    let least = MIN_WAIT * POLLS_PER_HOLD;
    (hold < least).then(|| {
        format!("with a `hold` of {hold:?}, a crash loop can move healthy messages to the dead-letter queue; set at least {least:?}")
    })
}

pub(crate) fn seconds(duration: Duration) -> i32 {
    duration.as_millis().div_ceil(1000).try_into().unwrap_or(i32::MAX)
}
