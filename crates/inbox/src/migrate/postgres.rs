use std::borrow::Cow;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres};

use super::history::{LOCK_DEADLINE, Migration, include_migrations};
use super::{MigrationStore, OLDEST, grants};
use crate::compact::CollectTree as _;
use crate::db::schema::{self, here, query_as, query_scalar};

/// The migration lock's key, "handstmp" in ASCII. The lock is advisory because there may be no table to lock yet.
const LOCK: i64 = 0x6861_6e64_7374_6d70;

impl MigrationStore for Postgres {
    const MIGRATIONS: &'static [Migration] = include_migrations!("postgres");

    const BEGIN: &'static str = "BEGIN";

    fn schema_error() -> Option<String> {
        schema::unusable()
    }

    async fn obstacle(connection: &mut PgConnection) -> sqlx::Result<Option<String>> {
        let (version, encoding, is_hidden): (i32, String, bool) = query_as(
            "SELECT current_setting('server_version_num')::int4, current_setting('server_encoding'),
                    EXISTS (SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                            WHERE nspname = 'handstamp' AND relname = 'migrations' AND row_security_active(c.oid))",
        )
        .fetch_one(connection)
        .await?;
        let hidden = "row-level security hides the rows of handstamp.migrations from this role; have the owner run `ALTER \
                      TABLE … DISABLE ROW LEVEL SECURITY` on each of the inbox tables, which `handstamp doctor` lists";
        Ok(if is_hidden { Some(here(hidden).into_owned()) } else { unsupported(version, &encoding) })
    }

    fn migration_text(migration: &'static Migration) -> Cow<'static, str> {
        let sql = migration.sql();
        let text = TRANSACTION
            .replace("{version}", &migration.version.to_string())
            .replace("{lock}", &schema::number(LOCK).to_string())
            .replace("{seconds}", &LOCK_DEADLINE.as_secs().to_string())
            .replace("{tables}", &changed_tables(&sql).join(","))
            .replace("{sql}", &sql);
        Cow::Owned(here(&text).into_owned())
    }

    async fn prepare_migrations(_: &mut PgConnection) -> sqlx::Result<()> {
        Ok(())
    }

    /// Does not wait, because behind a pooler every waiting process would take a connection from the workers.
    async fn try_lock_migrations(connection: &mut PgConnection) -> sqlx::Result<bool> {
        let lock = query_scalar("SELECT pg_try_advisory_xact_lock($1)");
        lock.bind(schema::number(LOCK)).fetch_one(connection).await
    }

    async fn run_migration(connection: &mut PgConnection, migration: &'static Migration) -> sqlx::Result<()> {
        connection.execute(AssertSqlSafe(Self::migration_text(migration))).await.map(drop)
    }

    async fn missing_privilege(connection: &mut PgConnection) -> sqlx::Result<String> {
        query_scalar(
            "SELECT CASE
                 WHEN NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'handstamp')
                 THEN format('CREATE on database %I, which role %I lacks', current_database(), current_user)
                 WHEN NOT has_schema_privilege('handstamp', 'CREATE')
                 THEN format('CREATE on schema handstamp, which role %I lacks', current_user)
                 ELSE format('to own the tables in schema handstamp, which role %I does not', current_user)
             END",
        )
        .fetch_one(connection)
        .await
    }

    fn grants(role: &str) -> String {
        grants::script(role)
    }
}

/// Returns why a server of this version, or a database in this encoding, cannot hold the inbox.
pub(crate) fn unsupported(version: i32, encoding: &str) -> Option<String> {
    if version < OLDEST {
        return Some(format!("the server is PostgreSQL {}; handstamp needs 15 or newer", version / 10_000));
    }
    let remedy = "handstamp needs a database created with ENCODING 'UTF8'";
    (encoding != "UTF8").then(|| format!("the database encoding is {encoding}; {remedy}"))
}

/// Returns the existing tables that a migration alters, indexes or locks.
fn changed_tables(sql: &str) -> Vec<&str> {
    let changes = sql.lines().filter(|line| {
        ["ALTER TABLE ", "CREATE INDEX ", "LOCK TABLE "].iter().any(|verb| line.starts_with(verb))
    });
    let tables = changes.filter_map(|line| line.split(' ').find(|word| word.starts_with("handstamp.")));
    let existing = tables.filter(|table| !sql.contains(&format!("CREATE TABLE {table} ")));
    existing.collect_set().into_iter().collect()
}

/// The statements around a migration, for both `migrate` and printed scripts.
///
/// - A request for a table lock blocks every statement that arrives after it, so it waits briefly and is retried. The
///   exception block releases the table locks and keeps the advisory lock, so only one process at a time retries.
/// - If the transactions that were in the way end within seconds, they are handlers and not a report. Handlers may
///   overlap without a gap, so the next request waits long enough for them to finish.
/// - Autovacuum yields only to a request that has waited for `deadlock_timeout`. `SHARE UPDATE EXCLUSIVE` can wait that
///   long, because it blocks neither reads nor writes.
/// - The version checks let a script run again after a failure, and stop psql from continuing past one.
const TRANSACTION: &str = "\
SET LOCAL statement_timeout = 0;
SET LOCAL lock_timeout = 0;
DO $migration$
DECLARE
    latest   int4 := 0;
    deadline timestamptz;
    changed  regclass;
    patience interval := '300 ms';
    gave_up  timestamptz;
    holders  text[];
BEGIN
    PERFORM pg_advisory_xact_lock({lock});
    IF to_regclass('handstamp.migrations') IS NOT NULL THEN
        IF EXISTS (SELECT FROM handstamp.migrations WHERE version = {version}) THEN
            RETURN;
        END IF;
        SELECT coalesce(max(version), 0) INTO latest FROM handstamp.migrations;
        IF latest = 0 THEN
            RAISE 'handstamp.migrations is empty, as after a schema-only dump: copy its rows from the original database, '
                  'or run the migrate command without --print for a statement that restores them';
        END IF;
    END IF;
    IF latest < {version} - 1 THEN
        RAISE 'migration {version} cannot follow version %: apply the migrations in between first', latest;
    END IF;
    deadline := clock_timestamp() + interval '{seconds} seconds';
    LOOP
        BEGIN
            PERFORM set_config('lock_timeout', '5s', true);
            FOREACH changed IN ARRAY '{{tables}}'::text[] LOOP
                EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', changed);
            END LOOP;
            PERFORM set_config('lock_timeout', (extract(epoch FROM patience) * 1000)::int4::text, true);
            EXECUTE $sql$
{sql}$sql$;
            RETURN;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            IF clock_timestamp() >= deadline THEN
                RAISE 'migration {version} could not lock its tables within {seconds} seconds: end the long transactions '
                      'in pg_stat_activity or stop the workers, then migrate again' USING ERRCODE = 'lock_not_available';
            END IF;
        END;
        gave_up := clock_timestamp();
        holders := ARRAY(SELECT virtualtransaction FROM pg_locks
                         WHERE granted AND pid <> pg_backend_pid()
                           AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                           AND relation = ANY ('{{tables}}'::text[]::regclass[]::oid[]));
        LOOP
            PERFORM pg_sleep(0.25);
            IF NOT EXISTS (SELECT FROM pg_locks WHERE virtualtransaction = ANY (holders)) THEN
                patience := least(patience + 2 * (clock_timestamp() - gave_up), '5 s');
                EXIT;
            ELSIF clock_timestamp() > gave_up + interval '5 s' THEN
                patience := '300 ms';
                EXIT;
            END IF;
        END LOOP;
    END LOOP;
END $migration$;
";
