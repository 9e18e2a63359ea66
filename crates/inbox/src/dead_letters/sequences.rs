//! Changes to a `sequence` outside an inbox transaction.

use serde_json::json;
use sqlx::Pool;

use crate::db::{self, Timed as _, audit, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction};
use crate::waiting::versions::{self, Reached, VersionStore};
use crate::waiting::{order_keys, transitions};
use handstamp_core::version::EntityVersion;
use handstamp_flow::{OnGap, Versions};

/// A dead letter whose replay found that earlier versions are still missing.
pub struct Early<'a> {
    pub consumer: &'a str,
    pub letter: i64,
    pub place: EntityVersion,
    pub error: String,
}

impl Early<'_> {
    /// Makes the dead letter wait for earlier versions. It stops blocking its message key, because the missing versions may be
    /// queued behind it.
    pub(crate) async fn defer<DB: VersionStore>(
        self,
        pool: &Pool<DB>,
        versions: Versions,
    ) -> Result<(), Failure> {
        let Self { consumer, letter, place: EntityVersion { entity, number, .. }, error } = self;

        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let consumer = db::consumer::find::<DB>(connection, consumer).await?.id;
        let last = versions::hold::<DB>(connection, consumer, &entity, versions.start()).await?;
        let blocked = order_keys::lock::<DB>(connection, letter).await?;
        transitions::await_versions::<DB>(connection, letter, (&entity, number), &error).await?;
        order_keys::release::<DB>(connection, blocked).await?;
        // Its version may have become next since the replay.
        versions::raise::<DB>(
            connection,
            consumer,
            versions,
            last.map(|last| (entity, last)).into_iter().collect(),
        )
        .await?;
        transaction.commit().await
    }
}

/// An operator's request to set the last applied version of an entity.
#[derive(Clone, Copy, Debug)]
pub struct SetVersion<'a> {
    pub consumer: &'a str,
    /// The stored form of the key that `per` reads.
    pub entity: &'a [u8],
    /// The sequence resumes after this version.
    pub version: i64,
    /// The reason, for the audit table.
    pub reason: &'a str,
    /// Whether to check the request and change nothing.
    pub dry_run: bool,
}

impl SetVersion<'_> {
    /// Sets the version and schedules the event that waits for it. Returns the previous version, or `None` for an
    /// entity that the consumer has not seen.
    ///
    /// # Errors
    /// `Configuration` if the consumer does not exist, or an open dead letter has a version that would be skipped;
    /// `Environment` or `CommitUnknown`.
    pub async fn run<DB: VersionStore>(self, pool: &Pool<DB>) -> Result<Option<i64>, Failure> {
        let failed = |error| Failure::environment("setting a version", error);
        let EntityVersion { entity, number, .. } = EntityVersion::in_sequence(self.entity, self.version);
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let consumer = db::consumer::find::<DB>(connection, self.consumer).await?.id;
        let before = versions::hold::<DB>(connection, consumer, &entity, None).await?;
        let open: Option<(i64, i64)> = sql("
            SELECT id, version FROM handstamp.dead_letters
            WHERE consumer = $1 AND entity = $2 AND version > $3 AND version <= $4 AND closed_at IS NULL
            ORDER BY version LIMIT 1")
        .bind(consumer.0)
        .bind(&entity)
        .bind(before.unwrap_or(-1))
        .bind(number)
        .fetch_optional(connection)
        .timed::<DB>("setting a version")
        .await?;
        if let Some((letter, version)) = open {
            transaction.rollback().await.map_err(failed)?;
            let text = format!(
                "this would skip version {version}, which is dead letter {letter}: replay or drop it first, or set a lower version"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        if self.dry_run {
            transaction.rollback().await.map_err(failed)?;
            return Ok(before);
        }
        let sequence = Versions::Sequence { first: 0, gaps: OnGap::Buffer };
        versions::raise::<DB>(connection, consumer, sequence, Reached::from([(entity, number)])).await?;
        let details = json!({ "entity": hex::encode(self.entity), "from": before, "to": number, "reason": self.reason });
        audit::record::<DB>(connection, "set-version", Some(self.consumer), &details).await?;
        transaction.commit().await?;
        Ok(before)
    }
}
