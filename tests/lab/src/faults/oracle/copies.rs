use std::collections::BTreeSet;
use std::time::Duration;

use handstamp_tests::{Record, TestTopic};
use sqlx::PgConnection;
use tokio::time::{Instant, sleep};

/// The timeout for copying once it can succeed. A worker polls for uncopied dead letters every 10 s.
const LIMIT: Duration = Duration::from_mins(1);

/// The topic to which dead letters are copied.
pub struct Copies {
    topic: TestTopic,
}

/// A dead letter or its copy: the original record and its position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeadLetter {
    partition: i32,
    offset: i64,
    /// The key and the payload, unless they are erased.
    contents: Option<[Option<Vec<u8>>; 2]>,
}

/// Partition, offset, key, payload and whether those are erased.
type Columns = (i32, i64, Option<Vec<u8>>, Option<Vec<u8>>, bool);

impl Copies {
    /// Refers to a topic's dead-letter topic, which the caller must create.
    pub fn of(brokers: &str, topic: &str) -> Self {
        Self { topic: TestTopic::named(brokers, &format!("{topic}.dlq")) }
    }

    pub fn topic(&self) -> &TestTopic {
        &self.topic
    }

    /// Reads the dead letters that must have a copy. Those that only wait for another message get none, nor do those that
    /// apply first. One that has applied since its copy is erased.
    pub async fn letters(&self, connection: &mut PgConnection) -> sqlx::Result<BTreeSet<DeadLetter>> {
        let rows: Vec<Columns> = sqlx::query_as(
            r#"SELECT partition, "offset", message_key, payload, erased_at IS NOT NULL FROM handstamp.dead_letters
               WHERE reason NOT IN ('blocked', 'early') AND (erased_at IS NULL OR relayed_at IS NOT NULL)"#,
        )
        .fetch_all(connection)
        .await?;
        let letter = |(partition, offset, key, payload, is_erased): Columns| DeadLetter {
            partition,
            offset,
            contents: (!is_erased).then_some([key, payload]),
        };
        Ok(rows.into_iter().map(letter).collect())
    }

    /// Waits until each of these has an exact copy. On timeout, reports the missing ones.
    pub async fn until_all(&self, letters: &BTreeSet<DeadLetter>) -> Result<(), String> {
        let deadline = Instant::now() + LIMIT;
        loop {
            let records = self.topic.read_all().await;
            let copies: BTreeSet<_> = records
                .into_iter()
                .filter_map(DeadLetter::of_copy)
                .flat_map(|copy| [DeadLetter { contents: None, ..copy }, copy])
                .collect();
            let Some(first) = letters.difference(&copies).next() else { return Ok(()) };
            if Instant::now() > deadline {
                let missing = letters.difference(&copies).count();
                let DeadLetter { partition, offset, .. } = first;
                return Err(format!(
                    "{missing} dead letters were not copied, first that of {partition}@{offset}"
                ));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

impl DeadLetter {
    /// Returns `None` if the record does not identify its original.
    fn of_copy(record: Record) -> Option<Self> {
        let worker_event = |name: &str| {
            let mut headers = record.headers.iter();
            let (_, value) = headers.find(|(known, _)| known == name.as_bytes())?;
            str::from_utf8(value.as_deref()?).ok()?.parse::<i64>().ok()
        };
        let (partition, offset) = (worker_event("handstamp_partition")?, worker_event("handstamp_offset")?);
        let partition = i32::try_from(partition).ok()?;
        Some(Self { partition, offset, contents: Some([record.key, record.payload]) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(payload: &str) -> Record {
        Record::new(payload).key("7").header("handstamp_partition", "3").header("handstamp_offset", "9")
    }

    #[test]
    fn a_copy_with_another_payload_does_not_match() {
        assert_eq!(DeadLetter::of_copy(copy("a")), DeadLetter::of_copy(copy("a")));
        assert_ne!(DeadLetter::of_copy(copy("a")), DeadLetter::of_copy(copy("b")));
    }

    #[test]
    fn a_record_without_origin_headers_is_not_a_copy() {
        assert_eq!(DeadLetter::of_copy(Record::new("a").header("handstamp_partition", "3")), None);
    }
}
