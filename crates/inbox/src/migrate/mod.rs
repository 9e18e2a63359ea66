//! Schema migrations for the inbox tables.

#[cfg(feature = "postgres")]
pub(crate) mod grants;
pub(crate) mod history;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
mod version;

use std::borrow::Cow;
use std::time::Duration;

use futures_util::future::BoxFuture;
use sqlx::Pool;
use tokio::time::{Instant, sleep};

pub use self::history::MigrationStore;
use self::history::{LOCK_DEADLINE, Migrated, Migration};
pub use self::version::{Mismatch, SchemaVersion};
use crate::db::{Timed as _, acquire, within};
use crate::failure::{Condition, Failure, FailureKind, describe};
use crate::transaction::{HOUSEKEEPING, Transaction};

/// The minimum supported PostgreSQL version, as a `server_version_num`.
#[cfg(feature = "postgres")]
pub const OLDEST: i32 = 150_000;

/// How often a process checks whether another has finished its migration.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Applies pending migrations to the inbox tables.
///
/// Safe to call from several processes concurrently. If the schema is current, it changes nothing and
/// needs no `CREATE` privilege. A migration retries for a minute if its tables are in use, and has no time limit once
/// it has locked them.
///
/// # Errors
/// Fails with `Configuration` if the role lacks a privilege, which the error names, if an applied migration has
/// changed, or if the tables are too new for this program. Fails with `Environment` or `CommitUnknown` if the
/// database fails or the tables stay in use.
pub async fn migrate<DB: MigrationStore>(pool: &Pool<DB>) -> Result<(), Failure> {
    crate::precompiled!(Migrate<DB>).0(pool).await
}

struct Migrate<DB: MigrationStore>(fn(&Pool<DB>) -> BoxFuture<'_, Result<(), Failure>>);

impl<DB: MigrationStore> Migrate<DB> {
    const NEW: Self = Self(|pool| Box::pin(run_pending(pool)));
}

async fn run_pending<DB: MigrationStore>(pool: &Pool<DB>) -> Result<(), Failure> {
    let migrated = {
        let connection = &mut *acquire(pool).await?;
        let version = read_version::<DB>(connection).await?;
        if let Some(mismatch @ Mismatch::ProgramTooOld) = version.mismatch() {
            return Err(mismatched(version, mismatch));
        }
        within(DB::STATEMENT_TIMEOUT, history::migrated::<DB>(connection)).await.map_err(unread)?
    };
    if !pending::<DB>(&migrated)?.is_empty() {
        DB::prepare_migrations(&mut *acquire(pool).await?).timed::<DB>("migrating").await?;
        // Use one transaction per migration. A single transaction would hold one table's lock while waiting for another,
        // and could deadlock with a running worker.
        while run_next(pool).await? {}
    }
    Ok(())
}

/// Runs the first pending migration. Returns `false` if there is none.
async fn run_next<DB: MigrationStore>(pool: &Pool<DB>) -> Result<bool, Failure> {
    let mut transaction = begin_locked(pool).await?;
    let connection = transaction.connection();
    let migrated = history::migrated::<DB>(connection).timed::<DB>("migrating").await?;
    let pending = pending::<DB>(&migrated)?;
    let Some(migration) = pending.first() else {
        transaction.rollback().await.map_err(failed)?;
        return Ok(false);
    };
    // No timeout: an index build that exceeded it once would exceed it on every attempt.
    if let Err(error) = DB::run_migration(connection, migration).await {
        drop(transaction);
        return Err(refused(pool, error).await);
    }
    history::record_checksum::<DB>(connection, migration).await?;
    transaction.commit().await?;
    Ok(true)
}

/// Opens a transaction that holds the migration lock.
async fn begin_locked<DB: MigrationStore>(pool: &Pool<DB>) -> Result<Transaction<DB>, Failure> {
    let deadline = Instant::now() + LOCK_DEADLINE;
    loop {
        match Transaction::begin(pool, HOUSEKEEPING).await {
            Ok(mut transaction) => {
                let lock = DB::try_lock_migrations(transaction.connection());
                if lock.timed::<DB>("migrating").await? {
                    return Ok(transaction);
                }
                transaction.rollback().await.map_err(failed)?;
            }
            // SQLite's write lock, which another process may hold for longer than the busy timeout.
            Err(failure) if is_busy(&failure) && Instant::now() < deadline => {}
            Err(failure) => return Err(failure),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks, without writing, that this program can run on the inbox tables. Workers and handlers call it when they start.
///
/// The tables may be newer than the program, because two releases run together during a deploy, unless one of their
/// migrations rules this release out.
///
/// # Errors
/// Fails with `Configuration` if the tables are too old or too new, or `Environment` if the database fails.
pub async fn require_migrated<DB: MigrationStore>(pool: &Pool<DB>) -> Result<(), Failure> {
    require_migrated_on::<DB>(&mut *acquire(pool).await?).await
}

pub(crate) async fn require_migrated_on<DB: MigrationStore>(
    connection: &mut DB::Connection,
) -> Result<(), Failure> {
    let version = read_version::<DB>(connection).await?;
    version.mismatch().map_or(Ok(()), |mismatch| Err(mismatched(version, mismatch)))
}

fn mismatched(SchemaVersion { have, need, oldest_program }: SchemaVersion, mismatch: Mismatch) -> Failure {
    let text = match mismatch {
        Mismatch::TablesTooOld => format!(
            "the inbox tables are at version {have} and this program needs {need}: run `handstamp migrate` (or \
             call `handstamp::migrate(&pool)`) with a role that may create tables"
        ),
        Mismatch::ProgramTooOld => format!(
            "the inbox tables are at version {have}, which is too new for this program's version {need}: upgrade it to \
             a release of handstamp whose schema version, in the changelog, is at least {oldest_program}"
        ),
    };
    Failure::new(FailureKind::Configuration, text)
}

/// Returns the SQL of all migrations after version `above`, and the grants for `role`, which services connect as.
///
/// Use this when an administrator must apply schema changes. Pass 0 for all migrations, or the database's current
/// version: `SELECT max(version) FROM handstamp.migrations`. Each migration has its own transaction, so do not wrap
/// the script in another. An empty `role` omits the grants. On PostgreSQL, the script ends with a warning for each
/// other role that has inherited privileges on the tables. It also works as an sqlx migration file.
#[must_use]
pub fn migration_sql<DB: MigrationStore>(role: &str, above: i32) -> String {
    let migrations =
        DB::MIGRATIONS.iter().filter(|migration| migration.version > above).map(DB::migration_text);
    let grants = Some(DB::grants(role).into()).filter(|grants: &Cow<'_, str>| !grants.is_empty());
    // sqlx reads the first line as a directive.
    let mut sql = String::from("-- no-transaction\n");
    for statements in migrations.chain(grants) {
        sql.extend(["\n", DB::BEGIN, ";\n", statements.trim(), "\nCOMMIT;\n"]);
    }
    sql
}

async fn read_version<DB: MigrationStore>(connection: &mut DB::Connection) -> Result<SchemaVersion, Failure> {
    if let Some(text) = DB::schema_error() {
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    let limit = DB::STATEMENT_TIMEOUT;
    let version = within(limit, SchemaVersion::read::<DB>(connection)).await.map_err(unread)?;
    if version.have > 0 || !within(limit, history::exists::<DB>(connection)).await.map_err(unread)? {
        return Ok(version);
    }
    if let Some(text) = within(limit, DB::obstacle(connection)).await.map_err(unread)? {
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    // Another process may have just committed the first migration.
    let version = within(limit, SchemaVersion::read::<DB>(connection)).await.map_err(unread)?;
    if version.have == 0 { Err(unrecorded::<DB>()) } else { Ok(version) }
}

/// Returns the error for an empty migrations table. Only an operator knows which release created the other tables.
fn unrecorded<DB: MigrationStore>() -> Failure {
    let (table, version) = (DB::qualify("handstamp.migrations"), DB::MIGRATIONS.len());
    let text = format!(
        "{table} is empty, as after a schema-only dump or a database cleaner, so the version of the inbox tables is \
         unknown. If this release last migrated them, have their owner run `WITH RECURSIVE v (n) AS (SELECT 1 UNION ALL \
         SELECT n + 1 FROM v WHERE n < {version}) INSERT INTO {table} (version, name) SELECT n, 'restored' FROM v`. \
         If another did, replace {version} with that release's schema version from the changelog, then migrate again"
    );
    Failure::new(FailureKind::Configuration, text)
}

fn unread(error: sqlx::Error) -> Failure {
    if !is_denied(&error) {
        return Failure::environment("reading the version of the inbox tables", error);
    }
    let error = describe(&error);
    let text = format!(
        "this role lacks privileges on the inbox tables; have their owner run the GRANTs at the end of \
         `handstamp migrate --print --role NAME`: {error}"
    );
    Failure::new(FailureKind::Configuration, text)
}

fn is_busy(failure: &Failure) -> bool {
    failure.condition() == Some(Condition::Busy)
}

fn is_denied(error: &sqlx::Error) -> bool {
    Condition::of(error) == Some(Condition::InsufficientPrivilege)
}

fn pending<DB: MigrationStore>(migrated: &[Migrated]) -> Result<Vec<&'static Migration>, Failure> {
    let mut pending = Vec::new();
    for migration in DB::MIGRATIONS {
        let Some(done) = migrated.iter().find(|done| done.version == migration.version) else {
            pending.push(migration);
            continue;
        };
        if done.checksum.as_deref().is_some_and(|checksum| !migration.has_checksum(checksum)) {
            let Migration { version, name, .. } = migration;
            let text = format!(
                "migration {version} ({name}) differs from the one applied to this database; use a released \
                 version of handstamp"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
    }
    Ok(pending)
}

fn failed(error: sqlx::Error) -> Failure {
    Failure::environment("migrating", error)
}

async fn refused<DB: MigrationStore>(pool: &Pool<DB>, error: sqlx::Error) -> Failure {
    let condition = Condition::of(&error);
    if !matches!(
        condition,
        Some(Condition::InsufficientPrivilege | Condition::InvalidData | Condition::SyntaxError)
    ) {
        return failed(error);
    }
    let mut connection = match acquire(pool).await {
        Ok(connection) => connection,
        Err(failure) => return failure,
    };
    if !is_denied(&error) {
        let obstacle = DB::obstacle(&mut connection).await.ok().flatten();
        return obstacle.map_or_else(|| failed(error), |text| Failure::new(FailureKind::Configuration, text));
    }
    let privilege = DB::missing_privilege(&mut connection).await;
    let privilege = privilege.unwrap_or_else(|_| "a privilege that this role lacks".to_owned());
    let error = describe(&error);
    let text = format!(
        "migrate needs {privilege}. Use a role with that privilege, or have an administrator run the output of \
         `handstamp migrate --print --role NAME`: {error}"
    );
    Failure::new(FailureKind::Configuration, text)
}
