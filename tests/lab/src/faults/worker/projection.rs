//! Writes that do not commute. Increments hide calls that overlap or run out of order; these show them.

use std::sync::OnceLock;

use clap::ValueEnum;
use handstamp::Position;
use sqlx::PgConnection;

use super::deposit::Deposit;

static UNIT: OnceLock<OrderingUnit> = OnceLock::new();

/// The messages whose calls must not overlap. The load sends a message key to several partitions, so a key's unit ends
/// at its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OrderingUnit {
    Partition,
    Key,
}

/// A unit's count of events, which a handler loads, changes and saves without a lock, as an ORM does.
pub struct Projection {
    unit: String,
    events: i64,
}

impl Projection {
    /// Each unit's count, and each message key's last write.
    pub const TABLES: &str = "
        CREATE TABLE counters (unit text PRIMARY KEY, events int8 NOT NULL);
        CREATE TABLE last_writes (partition int4, account int8, event int8 NOT NULL, position int8 NOT NULL,
                                  PRIMARY KEY (partition, account))";

    /// Makes this process's deposits update the projection.
    pub fn enable(unit: OrderingUnit) {
        UNIT.get_or_init(|| unit);
    }

    /// Returns `None` unless the projection is enabled.
    pub async fn load(
        deposit: &Deposit,
        position: &Position,
        connection: &mut PgConnection,
    ) -> sqlx::Result<Option<Self>> {
        let unit = match UNIT.get() {
            None => return Ok(None),
            Some(OrderingUnit::Partition) => position.partition.to_string(),
            Some(OrderingUnit::Key) => format!("{}/{}", position.partition, deposit.account),
        };
        let events = sqlx::query_scalar("SELECT events FROM counters WHERE unit = $1")
            .bind(&unit)
            .fetch_optional(connection)
            .await?;
        Ok(Some(Self { unit, events: events.unwrap_or(0) }))
    }

    /// Saves the loaded count plus one, and overwrites the message key's last write.
    pub async fn save(
        self,
        deposit: &Deposit,
        position: &Position,
        connection: &mut PgConnection,
    ) -> sqlx::Result<()> {
        sqlx::query(
            "WITH saved AS (INSERT INTO counters VALUES ($1, $2) ON CONFLICT (unit) DO UPDATE SET events = $2)
             INSERT INTO last_writes VALUES ($3, $4, $5, $6)
             ON CONFLICT (partition, account) DO UPDATE SET event = $5, position = $6",
        )
        .bind(self.unit)
        .bind(self.events + 1)
        .bind(position.partition)
        .bind(deposit.account)
        .bind(deposit.event)
        .bind(position.offset)
        .execute(connection)
        .await?;
        Ok(())
    }
}
