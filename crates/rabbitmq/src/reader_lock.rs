//! Lets one worker at a time read an ordered queue.
//!
//! A count of consumers is not enough: two workers can both see none, and a reader has none while it changes its prefetch
//! count. The lock is an exclusive queue, so it ends with the connection that holds the unacknowledged messages.

use std::time::Duration;

use handstamp_core::source::SourceError;
use lapin::Connection;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::endpoint::{call, reply_code, short};

/// How long a lock keeps workers from a queue that has no consumer. A cluster with Khepri keeps the exclusive queues of a
/// node that is down: <https://github.com/rabbitmq/rabbitmq-server/pull/14573>.
pub(crate) const MAX_IDLE: Duration = Duration::from_secs(75);
const SUFFIX: &str = ".handstamp-reader";
const ACCESS_REFUSED: u16 = 403;
const RESOURCE_LOCKED: u16 = 405;

/// Returns whether this connection may read the queue. It keeps the lock until it closes.
pub(crate) async fn take(connection: &Connection, queue: &str) -> Result<bool, SourceError> {
    let name =
        format!("{}{SUFFIX}", &queue[..queue.floor_char_boundary(usize::from(u8::MAX) - SUFFIX.len())]);
    let name = short("queue name", &name).map_err(SourceError::Misconfigured)?;
    let options = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("classic".into()));
    // A refusal closes the channel.
    let channel = call(connection.create_channel()).await?;
    call(async {
        let Err(error) = channel.queue_declare(name, options, arguments).await else {
            return channel.close(200, "OK".into()).await.map(|()| true);
        };
        match reply_code(&error) {
            Some(RESOURCE_LOCKED) => Ok(false),
            Some(ACCESS_REFUSED) => {
                tracing::warn!(
                    queue,
                    "two workers that start together can both read the queue; grant the configure permission on \
                     `<queue>{SUFFIX}`, or declare the queue with `x-single-active-consumer`"
                );
                Ok(true)
            }
            _ => Err(error),
        }
    })
    .await
}
