//! Finds the dead letters to copy to Kafka.

use sqlx::Pool;

use crate::db::{ConsumerId, Timed as _, expand, prepare_search, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions::{self, Refusal};
use crate::waiting::{ROW, WaitingRow};

/// Dead letters that have a topic and are not yet forwarded to Kafka. They stay locked until [`Uncopied::done`].
#[derive(Debug)]
pub struct Uncopied<DB: TransactionStore> {
    transaction: Transaction<DB>,
    /// The dead letters, oldest first.
    pub letters: Vec<WaitingRow>,
}

impl<DB: TransactionStore> Uncopied<DB> {
    /// Locks up to `limit` open dead letters of `consumers` with ids above `after`, except those that only wait for another
    /// message. Dropping the result unlocks them.
    pub async fn take(
        pool: &Pool<DB>,
        consumers: &[ConsumerId],
        after: i64,
        limit: u32,
    ) -> Result<Self, Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let consumers: Vec<_> = consumers.iter().map(|consumer| consumer.0).collect();
        prepare_search::<DB>(transaction.connection()).timed::<DB>("reading the dead letters").await?;
        let letters = sql(expand!(
            r#"{select_rows} WHERE d.relayed_at IS NULL AND d.closed_at IS NULL AND d.reason <> 'stored'
                 AND d.reason NOT IN ('blocked', 'early')
                 AND d."offset" IS NOT NULL
                 AND (d.relay_at IS NULL OR d.relay_at <= {now})
                 AND d.consumer {in $1} AND d.id > $2
               ORDER BY d.id LIMIT $3 {FOR UPDATE OF d SKIP LOCKED}"#,
            ROW
        ))
        .bind_list(consumers)
        .bind(after)
        .bind(i64::from(limit))
        .fetch_all(transaction.connection())
        .timed::<DB>("reading the dead letters")
        .await?;
        Ok(Self { transaction, letters })
    }

    /// Records which dead letters were forwarded or refused, and unlocks the rest.
    ///
    /// # Errors
    /// `Environment` or `CommitUnknown`: they will be copied again.
    pub async fn done(mut self, copied: &[i64], refusals: &[Refusal]) -> Result<(), Failure> {
        transitions::record_copies::<DB>(self.transaction.connection(), copied, refusals).await?;
        self.transaction.commit().await
    }
}
