//! Finds the dead letters to copy to Kafka.

use sqlx::Pool;

use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, expand, prepare_search, sql};
use crate::failure::Failure;
use crate::transaction::standby::STANDBY;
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

struct UncopiedRow {
    letter: WaitingRow,
    has_standby: bool,
}

impl FromRow for UncopiedRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { letter: WaitingRow::from_row(row)?, has_standby: row.get("has_standby")? })
    }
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
        let (first, has_standby) = Self::lock(pool, consumers, after, limit).await?;
        if !has_standby {
            return Ok(first);
        }
        // The locks have written WAL, so this commit waits until the standby has these dead letters.
        let replicated: Vec<_> = first.letters.iter().map(|letter| letter.id).collect();
        first.transaction.commit().await?;
        let (mut second, _) = Self::lock(pool, consumers, after, limit).await?;
        let known = second.letters.iter().take_while(|letter| replicated.contains(&letter.id)).count();
        second.letters.truncate(known);
        Ok(second)
    }

    /// Also returns whether there are any, and commits wait for a standby.
    async fn lock(
        pool: &Pool<DB>,
        consumers: &[ConsumerId],
        after: i64,
        limit: u32,
    ) -> Result<(Self, bool), Failure> {
        const SELECT: &str = r#"
            SELECT {has_standby} AS has_standby, d.payload, {other_columns}
            WHERE d.relayed_at IS NULL AND d.closed_at IS NULL AND d.reason <> 'stored'
              AND d.reason NOT IN ('blocked', 'early')
              AND d."offset" IS NOT NULL
              AND (d.relay_at IS NULL OR d.relay_at <= {now})
              AND d.consumer {in $1} AND d.id > $2
            ORDER BY d.id LIMIT $3 {FOR UPDATE OF d SKIP LOCKED}"#;
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let consumers: Vec<_> = consumers.iter().map(|consumer| consumer.0).collect();
        prepare_search::<DB>(transaction.connection()).timed::<DB>("reading the dead letters").await?;
        let rows: Vec<UncopiedRow> = sql(expand!(SELECT, ROW, STANDBY))
            .sqlite(expand!(SELECT, ROW, &[("has_standby", "false")]))
            .bind_list(consumers)
            .bind(after)
            .bind(i64::from(limit))
            .fetch_all(transaction.connection())
            .timed::<DB>("reading the dead letters")
            .await?;
        let has_standby = rows.iter().any(|row| row.has_standby);
        Ok((Self { transaction, letters: rows.into_iter().map(|row| row.letter).collect() }, has_standby))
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
