use clap::Args;
use comfy_table::Table;
use serde_json::{Value, json};
use sqlx::Pool;

use super::seen::{Seen, look};
use crate::brokers::Brokers;
use crate::error::CliError;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::store::progress::{self, Listed};
use handstamp_inbox::store::queues::{self, Queue};
use handstamp_inbox::store::{Store, consumers};

/// List stored offsets per partition and the state of queues, and committed offsets and lag with --brokers
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only this consumer
    consumer: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for List {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let mut rows = progress::list(pool).await?;
        if let Some(consumer) = &self.consumer {
            consumers::get(pool, consumer).await?;
            rows.retain(|row| row.consumer == *consumer);
        }
        let (consumers, mut queues) = (consumers::list(pool).await?, Vec::new());
        for consumer in &consumers {
            if self.consumer.as_ref().is_none_or(|name| *name == consumer.name) {
                queues.extend(
                    queues::list(pool, consumer.id).await?.into_iter().map(|queue| (&consumer.name, queue)),
                );
            }
        }
        let queues = queues.iter().map(|(consumer, queue)| (*consumer, queue));
        let seen = self.brokers.kafka()?.map(|kafka| look(&kafka, &consumers, &rows));
        // Show the database's offsets even if the lookup failed: they are most useful when Kafka is down.
        let (seen, error) = match seen.transpose() {
            Ok(seen) => (seen, None),
            Err(error) => (None, Some(error)),
        };
        if self.json {
            let seen = |index: usize| seen.as_ref().map(|seen| &seen[index]);
            let rows = rows.iter().enumerate().map(|(index, row)| document(row, seen(index)));
            output::json(&rows.chain(queues.map(queue_document)).collect::<Vec<_>>())?;
        } else {
            let empty = "no stored offsets; a worker stores one for each partition it is assigned";
            if !rows.is_empty() || queues.len() == 0 {
                output::table_or(&table(&rows, seen.as_deref()), empty)?;
            }
            crate::queues::print(queues)?;
        }
        error.map_or(Ok(()), |error| {
            Err(CliError::failed(format!("cannot fetch offsets from Kafka: {error}")))
        })
    }
}

fn table(rows: &[Listed], seen: Option<&[Seen]>) -> Table {
    let ours = ["consumer", "topic", "partition", "next", "passed", "updated"];
    let Some(seen) = seen else {
        let mut table = output::table(ours);
        table.add_rows(rows.iter().map(cells));
        return table;
    };
    let mut table = output::table(ours);
    table.set_header(ours.into_iter().chain(["committed", "log", "lag"]));
    for (row, seen) in rows.iter().zip(seen) {
        let number = |number: Option<i64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let log = match seen.log {
            None => "no such partition".to_owned(),
            Some(_) if !seen.same => "another topic or cluster".to_owned(),
            Some(log) if seen.behind_transaction > 0 => {
                format!("{}..{}, then an open transaction", log.low, log.high)
            }
            Some(log) => format!("{}..{}", log.low, log.high),
        };
        table.add_row(cells(row).into_iter().chain([number(seen.committed), log, number(seen.lag(row))]));
    }
    table
}

fn cells(row: &Listed) -> [String; 6] {
    let Listed { consumer, progress, updated_at } = row;
    [
        consumer.clone(),
        progress.partition.topic.to_string(),
        progress.partition.partition.to_string(),
        progress.next.to_string(),
        progress.passed.to_string(),
        utc(*updated_at),
    ]
}

fn queue_document((consumer, queue): (&String, &Queue)) -> Value {
    json!({
        "consumer": consumer,
        "topic": queue.source,
        "partition": null,
        "updated_at": utc(queue.seen_at.unix()),
        "queue": crate::queues::document(queue),
    })
}

fn document(row: &Listed, seen: Option<&Seen>) -> Value {
    let Listed { consumer, progress, updated_at } = row;
    let partition = &progress.partition;
    json!({
        "consumer": consumer,
        "topic": &*partition.topic,
        "partition": partition.partition,
        "next": progress.next,
        "passed": progress.passed,
        "floor": progress.floor,
        "incarnation": partition.incarnation,
        "cluster": &*partition.cluster,
        "topic_id": partition.topic_id,
        "updated_at": utc(*updated_at),
        "kafka": seen.map(|seen| json!({
            "committed": seen.committed,
            "log": seen.log.map(|log| json!({ "low": log.low, "high": log.high })),
            "same_topic": seen.same,
            "lag": seen.lag(row),
            "behind_transaction": seen.behind_transaction,
        })),
    })
}
