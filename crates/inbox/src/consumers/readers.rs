//! Rejects deploys in which consumers would take each other's messages or names, across all processes.

use sqlx::Pool;

use super::queues::{self, Queue, QueueReport, UNREAD_AFTER};
use super::{Registration, in_shell, lock_consumers};
use crate::consumers;
use crate::db::{self, Consumer, ConsumerId, Timed as _};
use crate::failure::{Failure, FailureKind};
use crate::keys::{self, ProcessedAt};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// Refuses a handler that uses the name of another, which reads none of the same queues or topics. A deploy may move a
/// handler or change its sources, but rarely does both at once.
///
/// # Errors
/// `Configuration` or `Environment`.
pub async fn check_owner<DB: TransactionStore>(
    pool: &Pool<DB>,
    registration: &Registration<'_>,
    queues: &[&str],
) -> Result<(), Failure> {
    let Registration { name, handler, topics, .. } = *registration;
    let is_other =
        |known: &Consumer| known.name == name && !known.handler.is_empty() && known.handler != handler;
    let Some(known) = consumers::list(pool).await?.into_iter().find(is_other) else { return Ok(()) };
    let known_queues = queues::list(pool, known.id).await?;
    let theirs: Vec<_> =
        known_queues.iter().map(|queue| &queue.source).chain(&known.topics).map(String::as_str).collect();
    let mine = [queues, topics].concat();
    let has_queue = !queues.is_empty() || !known_queues.is_empty();
    if !has_queue || mine.is_empty() || theirs.is_empty() || mine.iter().any(|source| theirs.contains(source))
    {
        return Ok(());
    }
    let text = format!(
        "consumer `{name}` belongs to {} (reading {}), and {handler} (reading {}) uses the same name, so each would skip \
         the other's messages. Give one of them another name or, if the consumer has moved, run \
         `handstamp consumers release {name}`",
        known.handler,
        theirs.join(", "),
        mine.join(", ")
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Records that a consumer reads a queue. Returns the other consumers that read a queue of that name at another or an
/// unknown address, which may still be the same queue.
///
/// `keys_by_position` says that the key is an id that is unique only within this source.
///
/// # Errors
/// `Configuration` if another consumer reads the queue, or if keys could coincide; `Environment` or `CommitUnknown`.
pub async fn register<DB: TransactionStore>(
    pool: &Pool<DB>,
    report: QueueReport<'_>,
    keys_by_position: bool,
) -> Result<Vec<String>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    lock_consumers::<DB>(connection).timed::<DB>("reading the queues").await?;
    let mut readers = Vec::new();
    for consumer in db::consumer::all::<DB>(connection).timed::<DB>("reading the queues").await? {
        let queues = queues::read::<DB>(connection, consumer.id).await?;
        readers.extend(queues.into_iter().map(|queue| (consumer.clone(), queue)));
    }
    let now = keys::now::<DB>(connection).await?;
    let others = evaluate(&readers, now, report, keys_by_position);
    if others.is_ok() {
        queues::write::<DB>(connection, report).await?;
    }
    transaction.commit().await?;
    others.map_err(|text| Failure::new(FailureKind::Configuration, text))
}

fn evaluate(
    readers: &[(Consumer, Queue)],
    now: ProcessedAt,
    QueueReport { consumer: id, source, terms, .. }: QueueReport<'_>,
    keys_by_position: bool,
) -> Result<Vec<String>, String> {
    let mut possible = Vec::new();
    for (Consumer { id: other, name, handler, .. }, queue) in readers {
        let is_read = queue.seen_at > now.before(UNREAD_AFTER);
        if *other == id {
            if keys_by_position && is_read && queue.source != source && queue.group.is_some() {
                return Err(format!(
                    "consumer `{name}` reads {} and {source}, which can give different messages the same id, so \
                     `key = message_id` would skip some as duplicates; use the producer's id, or one consumer per stream",
                    queue.source
                ));
            }
        } else if queue.source == source && queue.group == terms.group && !handler.is_empty() {
            let is_later = |(consumer, later): &(Consumer, Queue)| {
                consumer.id == *other && later.seen_at.before(UNREAD_AFTER) > queue.seen_at
            };
            let has_moved_on = readers.iter().any(is_later);
            if queue.server.as_ref() == Some(&terms.server) && !has_moved_on {
                return Err(format!(
                    "consumer `{name}` already reads {source}, so each would get only some of its messages. Give each its \
                     own queue, subscription or group or, if `{name}` is retired, run `handstamp consumers release {shell}`. \
                     If it has only left this queue, run `handstamp progress drop {shell} --topic {}`",
                    in_shell(source),
                    shell = in_shell(name)
                ));
            }
            possible.extend(is_read.then(|| name.clone()));
        }
    }
    Ok(possible)
}

/// Returns a consumer's row for a queue, unless it has never read it.
pub async fn find<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    source: &str,
) -> Result<Option<Queue>, Failure> {
    Ok(queues::list(pool, consumer).await?.into_iter().find(|queue| queue.source == source))
}
