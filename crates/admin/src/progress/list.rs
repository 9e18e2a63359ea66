use clap::Args;
use comfy_table::Table;
use serde_json::{Value, json};
use sqlx::Pool;

use super::kafka_view::{KafkaView, fetch_views};
use crate::brokers::Brokers;
use crate::error::CliError;
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, Listed};
use handstamp_inbox::consumers::queues::{self, Queue};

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
        let views = self.brokers.kafka()?.map(|kafka| fetch_views(&kafka, &consumers, &rows));
        // Show the database's offsets even if the lookup failed: they are most useful when Kafka is down.
        let (views, error) = match views.transpose() {
            Ok(views) => (views, None),
            Err(error) => (None, Some(error)),
        };
        if self.json {
            let view = |index: usize| views.as_ref().map(|views| &views[index]);
            let rows = rows.iter().enumerate().map(|(index, row)| document(row, view(index)));
            output::json(&rows.chain(queues.map(queue_document)).collect::<Vec<_>>())?;
        } else {
            let empty = "no stored offsets; a worker stores one for each partition it is assigned";
            if !rows.is_empty() || queues.len() == 0 {
                output::table_or(&table(&rows, views.as_deref()), empty)?;
            }
            crate::queues::print(queues)?;
        }
        error.map_or(Ok(()), |error| {
            Err(CliError::failed(format!("cannot fetch offsets from Kafka: {error}")))
        })
    }
}

fn table(rows: &[Listed], views: Option<&[KafkaView]>) -> Table {
    let columns = ["consumer", "topic", "partition", "next", "passed", "updated"];
    let Some(views) = views else {
        let mut table = output::table(columns);
        table.add_rows(rows.iter().map(cells));
        return table;
    };
    let mut table = output::table(columns);
    table.set_header(columns.into_iter().chain(["committed", "log", "lag"]));
    for (row, view) in rows.iter().zip(views) {
        let number = |number: Option<i64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let log = match view.log {
            None => "no such partition".to_owned(),
            Some(_) if !view.is_same_log => "another topic or cluster".to_owned(),
            Some(log) if view.behind_transaction > 0 => {
                format!("{}..{}, then an open transaction", log.low, log.high)
            }
            Some(log) => format!("{}..{}", log.low, log.high),
        };
        table.add_row(cells(row).into_iter().chain([number(view.committed), log, number(view.lag(row))]));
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

fn document(row: &Listed, view: Option<&KafkaView>) -> Value {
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
        "kafka": view.map(|view| json!({
            "committed": view.committed,
            "log": view.log.map(|log| json!({ "low": log.low, "high": log.high })),
            "same_topic": view.is_same_log,
            "lag": view.lag(row),
            "behind_transaction": view.behind_transaction,
        })),
    })
}
