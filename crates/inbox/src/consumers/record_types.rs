//! The table `record_types`: the first record type that a consumer took from each topic.

use crate::db::{Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::{Connections, Transaction, TransactionStore};

/// Returns the stored type, after storing `first` if there is none. Stores nothing for a consumer that is not registered.
pub(crate) async fn settle<DB: TransactionStore>(
    connections: &Connections<DB>,
    consumer: &str,
    topic: &str,
    first: Option<&str>,
) -> Result<Option<String>, Failure> {
    const READ: &str =
        "SELECT r.name FROM handstamp.record_types r JOIN handstamp.consumers c ON c.id = r.consumer
                        WHERE c.name = $1 AND r.topic = $2";
    const STORE: &str = "INSERT INTO handstamp.record_types (consumer, topic, name)
                         SELECT id, $2, $3 FROM handstamp.consumers WHERE name = $1 AND $3::text IS NOT NULL
                         ON CONFLICT DO NOTHING";
    let mut transaction =
        Transaction::begin_on(connections.link(None).await?, connections, connections.housekeeping()).await?;
    let store = sql(STORE).bind(consumer).bind(topic).bind(first);
    store.execute(transaction.connection()).timed::<DB>("storing a record type").await?;
    let read = sql(READ).bind(consumer).bind(topic);
    let stored = read.fetch_optional(transaction.connection()).timed::<DB>("reading a record type").await?;
    transaction.commit().await?;
    Ok(stored)
}
