//! Compares a database's schema version with this program's.

use super::history::{self, MigrationStore};
use crate::db::sql;

/// The schema versions of a database and of this program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaVersion {
    /// The last applied migration, or 0 if there is none.
    pub have: i32,
    /// The last migration in this build.
    pub need: i32,
    /// The oldest version whose programs the migrations after `need` allow, or 0 if there are none.
    pub oldest_program: i32,
}

/// Why a program must not run on a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    TablesTooOld,
    ProgramTooOld,
}

impl SchemaVersion {
    pub(crate) async fn read<DB: MigrationStore>(connection: &mut DB::Connection) -> sqlx::Result<Self> {
        let have = history::migrated::<DB>(connection).await?.last().map_or(0, |last| last.version);
        let need = DB::MIGRATIONS.last().map_or(0, |last| last.version);
        // Older tables can lack the column. A row without a value, as after a restore, allows no earlier program.
        let oldest_program = if have > need {
            sql("SELECT max(coalesce(oldest_program, version)) FROM handstamp.migrations WHERE version > $1")
                .bind(need)
                .fetch_one(connection)
                .await?
        } else {
            0
        };
        Ok(Self { have, need, oldest_program })
    }

    /// Returns `None` if this program can run. The tables may be newer, because two releases run together during a deploy.
    #[must_use]
    pub fn mismatch(self) -> Option<Mismatch> {
        if self.have < self.need {
            Some(Mismatch::TablesTooOld)
        } else {
            (self.need < self.oldest_program).then_some(Mismatch::ProgramTooOld)
        }
    }
}
