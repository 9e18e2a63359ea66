//! Transactions that hold messages of several partitions.

use std::future::pending;
use std::sync::Arc;

use handstamp::Disposition::{Applied, Duplicate, Parked};
use handstamp::{Disposition, FailureKind, Message, Position};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_inbox::dead_letters;
use handstamp_inbox::transaction::{Connections, Tracking};

use super::handlers::Credits;
use super::{Store, effects, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC};

struct Topic {
    database: Database<Store>,
    credits: Consumer<Store>,
    assigned: Assigned<Store>,
}

impl Topic {
    /// Creates the progress rows of three partitions.
    async fn new() -> Self {
        let (database, credits) = (new_database().await, Consumer::of::<Credits>(&()));
        let assigned = Assigned::new(&database.pool, &credits).await;
        let topic = Self { database, credits, assigned };
        for number in [2, 1] {
            let partition = topic.tracking(number, 0).partition;
            progress::create(&topic.database.pool, topic.assigned.id, &partition, 0).await.unwrap();
        }
        topic
    }

    fn tracking(&self, partition: i32, watermark: i64) -> Tracking {
        let partition = Arc::new(TrackedPartition { partition, ..(*self.assigned.partition).clone() });
        Tracking { partition, ..self.assigned.tracking(watermark) }
    }

    /// Runs messages, given as event, partition and offset. An empty event has no key.
    async fn run(
        &self,
        partitions: impl Into<Vec<Tracking>>,
        messages: &[(&str, i32, i64)],
    ) -> Result<Vec<Disposition>, FailureKind> {
        let messages = messages.iter().map(|&(event, partition, offset)| {
            let builder = Message::builder().payload("{}").position(Position::new(TOPIC, partition, offset));
            if event.is_empty() { builder } else { builder.header("event_id", event) }.build()
        });
        let messages: Vec<_> = messages.collect();
        let batch = Batch {
            coordination: None,
            attempt: 1,
            origin: Origin::Log(partitions.into()),
            task: Task::Apply,
            ..Batch::direct()
        };
        let (connections, messages) = (Connections::of(&self.database.pool), Vec::from_iter(&messages));
        let ended = self.credits.run(&connections, &messages, &batch, Box::pin(pending())).await;
        ended.map(|done| done.dispositions).map_err(|failed| failed.failure.kind())
    }

    async fn next(&self) -> Vec<i64> {
        let mut rows = progress::read(&self.database.pool, self.assigned.id, TOPIC).await.unwrap();
        rows.sort_by_key(|row| row.partition.partition);
        rows.iter().map(|row| row.next).collect()
    }
}

#[tokio::test]
async fn each_partition_advances_to_its_own_watermark() {
    let topic = Topic::new().await;
    let partitions = [topic.tracking(2, 9), topic.tracking(0, 2)];
    let done = topic.run(partitions, &[("a", 2, 8), ("b", 0, 0), ("c", 0, 1)]).await;
    assert_eq!(done.unwrap(), [Applied; 3]);
    assert_eq!(topic.next().await, [2, 0, 9]);
}

#[tokio::test]
async fn an_event_in_two_partitions_is_applied_once_and_a_dead_letter_names_its_partition() {
    let topic = Topic::new().await;
    let partitions = [topic.tracking(0, 1), topic.tracking(1, 1), topic.tracking(2, 5)];
    let done = topic.run(partitions, &[("a", 0, 0), ("a", 1, 0), ("", 2, 4)]).await;
    assert_eq!(done.unwrap(), [Applied, Duplicate, Parked]);
    assert_eq!(effects(&topic.database).await, ["a"]);
    let letters = dead_letters::list(&topic.database.pool, None, false, 10).await.unwrap();
    let places: Vec<_> = letters.iter().map(|letter| (letter.partition, letter.offset)).collect();
    assert_eq!(places, [(Some(2), Some(4))]);
    assert_eq!(topic.next().await, [1, 1, 5]);
}

#[tokio::test]
async fn a_redelivery_in_one_partition_says_nothing_about_another() {
    let topic = Topic::new().await;
    assert_eq!(topic.run([topic.tracking(1, 1)], &[("", 1, 0)]).await.unwrap(), [Parked]);
    let partitions = [topic.tracking(0, 1), topic.tracking(1, 1)];
    let done = topic.run(partitions, &[("a", 0, 0), ("", 1, 0)]).await.unwrap();
    assert_eq!(done[0], Applied);
    assert_eq!(dead_letters::list(&topic.database.pool, None, false, 10).await.unwrap().len(), 1);
}

#[tokio::test]
async fn nothing_commits_if_any_progress_row_is_stale() {
    let topic = Topic::new().await;
    let restored = Tracking { acknowledged: 7, ..topic.tracking(1, 8) };
    let mut replaced = topic.tracking(1, 8);
    Arc::make_mut(&mut replaced.partition).incarnation += 1;
    for (second, expected) in [(restored, FailureKind::WentBack), (replaced, FailureKind::Superseded)] {
        let done = topic.run([topic.tracking(0, 1), second], &[("a", 0, 0), ("b", 1, 7)]).await;
        assert_eq!(done, Err(expected));
    }
    assert_eq!((effects(&topic.database).await, topic.next().await), (vec![], vec![0; 3]));
}

#[tokio::test]
async fn transactions_that_list_partitions_in_opposite_orders_do_not_deadlock() {
    let topic = Topic::new().await;
    let run = async |numbers: [i32; 3], first: i64| {
        for offset in (first..200).step_by(2) {
            let events = numbers.map(|partition| format!("{partition}-{offset}"));
            let messages: Vec<_> =
                events.iter().zip(numbers).map(|(event, n)| (&**event, n, offset)).collect();
            // As sub-lanes do, both record their offsets out of order.
            let mut partitions = numbers.map(|partition| topic.tracking(partition, 0));
            for tracking in &mut partitions {
                let offset = handstamp_flow::Offset(offset);
                tracking.ahead.added.insert(offset, offset.next());
            }
            assert_eq!(topic.run(partitions, &messages).await.unwrap(), [Applied; 3]);
        }
    };
    tokio::join!(run([0, 1, 2], 0), run([2, 1, 0], 1));
    assert_eq!(effects(&topic.database).await.len(), 600);
}
