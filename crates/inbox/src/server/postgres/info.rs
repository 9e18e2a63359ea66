use futures_util::TryStreamExt as _;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, FromRow, PgConnection, Pool, Postgres, Row as _, SqlSafeStr as _};

use crate::db::citus::Cluster;
use crate::db::schema::{here, query_as, query_scalar};
use crate::db::{Dialect, acquire, within};
use crate::failure::Failure;
use crate::keys::layout::BY_DAY;
use crate::migrate::{SchemaVersion, grants};
use crate::server::server_info::{
    ConnectionLimit, InfoStore, Pooling, PostgresInfo, Privilege, ServerInfo, Setting, TableInfo,
};
use crate::transaction::HOUSEKEEPING;

const SETTINGS: [&str; 12] = [
    "autovacuum",
    "default_transaction_isolation",
    "default_transaction_read_only",
    "fsync",
    "full_page_writes",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
    "lock_timeout",
    "statement_timeout",
    "synchronous_commit",
    "transaction_timeout",
    "zero_damaged_pages",
];

/// The server, and who is connected to it.
struct Session {
    version: i32,
    encoding: String,
    recovering: bool,
    role: String,
    superuser: bool,
    database: String,
}

impl FromRow<'_, PgRow> for Session {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            version: row.try_get(0)?,
            encoding: row.try_get(1)?,
            recovering: row.try_get(2)?,
            role: row.try_get(3)?,
            superuser: row.try_get(4)?,
            database: row.try_get(5)?,
        })
    }
}

impl FromRow<'_, PgRow> for TableInfo {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.try_get(0)?,
            unlogged: row.try_get(1)?,
            row_security: row.try_get(2)?,
            autovacuum_off: row.try_get(3)?,
        })
    }
}

impl InfoStore for Postgres {
    async fn server_info(pool: &Pool<Postgres>) -> Result<ServerInfo, Failure> {
        let mut connection = acquire(pool).await?;
        let info = within(HOUSEKEEPING, read(&mut connection));
        let mut info =
            info.await.map_err(|error| Failure::environment("reading server information", error))?;
        drop(connection);
        // The probe opens a read-write transaction, which a standby rejects.
        if !info.recovering {
            info.pooling = super::pooler::detect(pool).await?;
        }
        Ok(ServerInfo::Postgres(Box::new(info)))
    }
}

async fn read(connection: &mut PgConnection) -> sqlx::Result<PostgresInfo> {
    let Session { version, encoding, recovering, role, superuser, database } = query_as(
        "SELECT current_setting('server_version_num')::int4, current_setting('server_encoding'),
                pg_is_in_recovery(), current_user::text, rolsuper, current_database()::text
         FROM pg_catalog.pg_roles WHERE rolname = current_user",
    )
    .fetch_one(&mut *connection)
    .await?;
    let settings: Vec<(String, String, String)> = query_as(
        "SELECT name, setting, source FROM pg_catalog.pg_settings WHERE name = ANY ($1) ORDER BY name",
    )
    .bind(SETTINGS.as_slice())
    .fetch_all(&mut *connection)
    .await?;
    let settings = settings.into_iter().map(|(name, value, source)| Setting { name, value, source });
    let connection_limits: Vec<(String, i64, i64)> =
        query_as(CONNECTION_LIMITS).fetch_all(&mut *connection).await?;
    let connection_limits =
        connection_limits.into_iter().map(|(whose, limit, used)| ConnectionLimit { whose, limit, used });
    let tables = query_as(TABLES).fetch_all(&mut *connection).await?;
    let missing_privileges = missing_privileges(connection).await?;
    let schema = schema(connection, &missing_privileges).await?;
    // A superuser has the privileges of every role.
    let is_own = if superuser { "false" } else { "pg_has_role(held.grantee, 'USAGE')" };
    let inherited =
        <Postgres as Dialect>::fetch(connection, AssertSqlSafe(grants::inherited(is_own)).into_sql_str());
    let inherited: Vec<PgRow> = inherited.try_collect().await?;
    let inherited_grants = inherited.iter().map(FromRow::from_row).collect::<Result<_, _>>()?;
    let citus = match Cluster::detect(connection).await? {
        Some(cluster) => {
            let is_readable = missing_privileges.is_empty() && schema.is_some_and(|schema| schema.have > 0);
            Some(cluster.refusals(is_readable && has_daily_consumer(connection).await?))
        }
        None => None,
    };
    Ok(PostgresInfo {
        version,
        encoding,
        recovering,
        role,
        superuser,
        database,
        settings: settings.collect(),
        connection_limits: connection_limits.collect(),
        schema,
        tables,
        missing_privileges,
        inherited_grants,
        public_routines: query_scalar(PUBLIC_ROUTINES).fetch_all(&mut *connection).await?,
        missing_standbys: query_scalar(MISSING_STANDBYS).fetch_optional(&mut *connection).await?,
        asynchronous_standbys: query_scalar(ASYNCHRONOUS_STANDBYS).fetch_all(&mut *connection).await?,
        daily_table_publications: query_scalar(DAILY_TABLE_PUBLICATIONS).fetch_all(connection).await?,
        pooling: Pooling::Own,
        citus,
    })
}

async fn has_daily_consumer(connection: &mut PgConnection) -> sqlx::Result<bool> {
    query_scalar("SELECT EXISTS (SELECT FROM handstamp.consumers WHERE key_definition LIKE '%' || $1)")
        .bind(BY_DAY)
        .fetch_one(connection)
        .await
}

/// Reads the connection limits of the server, role and database. Superusers are exempt from the last two. Most roles
/// cannot see other connections' activity, but can count them.
const CONNECTION_LIMITS: &str = "
SELECT 'the server'::text,
       current_setting('max_connections')::int8 - current_setting('superuser_reserved_connections')::int8
           - coalesce(current_setting('reserved_connections', true), '0')::int8,
       (SELECT coalesce(sum(numbackends), 0)::int8 FROM pg_catalog.pg_stat_database)
UNION ALL
SELECT format('role %I', rolname), rolconnlimit::int8,
       (SELECT count(*) FROM pg_catalog.pg_stat_activity WHERE usesysid = r.oid)
FROM pg_catalog.pg_roles r WHERE rolname = current_user AND rolconnlimit >= 0 AND NOT rolsuper
UNION ALL
SELECT format('database %I', datname), datconnlimit::int8,
       (SELECT coalesce(sum(numbackends), 0)::int8 FROM pg_catalog.pg_stat_database s WHERE s.datid = d.oid)
FROM pg_catalog.pg_database d WHERE datname = current_database() AND datconnlimit >= 0
     AND NOT (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user)";

const TABLES: &str = "
SELECT 'handstamp.' || c.relname, c.relpersistence = 'u', CASE WHEN c.relrowsecurity THEN row_security_active(c.oid) END,
       EXISTS (SELECT FROM pg_options_to_table(c.reloptions)
               WHERE option_name = 'autovacuum_enabled' AND NOT option_value::bool)
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'handstamp' AND c.relkind IN ('r', 'p')
ORDER BY c.relname";

/// The migrations revoke these from `PUBLIC`. The schema may also hold the application's routines.
const PUBLIC_ROUTINES: &str = "
SELECT 'handstamp.' || p.proname
FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
WHERE n.nspname = 'handstamp' AND p.prosecdef AND has_function_privilege('public', p.oid, 'EXECUTE')
  AND p.proname IN ('submit_as_owner', 'publish_as_owner', 'make_day', 'close_day', 'empty_day', 'drop_day')
ORDER BY 1";

/// Physical WAL senders have no database. `sync_state` is null without `pg_read_all_stats`; the setting is then the
/// only evidence.
const ASYNCHRONOUS_STANDBYS: &str = "
SELECT DISTINCT r.application_name
FROM pg_catalog.pg_stat_replication r JOIN pg_catalog.pg_stat_activity a USING (pid)
WHERE a.datid IS NULL AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal')
  AND coalesce(r.sync_state = 'async', current_setting('synchronous_standby_names') = '')
ORDER BY 1";

/// Every role sees which WAL senders exist, but only its own backends' waits without `pg_read_all_stats`.
const MISSING_STANDBYS: &str = "
SELECT names FROM current_setting('synchronous_standby_names') AS names
WHERE names <> '' AND NOT pg_is_in_recovery()
  AND (NOT EXISTS (SELECT FROM pg_catalog.pg_stat_replication WHERE (sync_state IN ('sync', 'quorum')) IS NOT FALSE)
       OR EXISTS (SELECT FROM pg_catalog.pg_stat_activity
                  WHERE wait_event = 'SyncRep' AND query_start < now() - interval '20 seconds'))";

const DAILY_TABLE_PUBLICATIONS: &str = "
SELECT DISTINCT p.pubname::text
FROM pg_catalog.pg_class parent
JOIN pg_catalog.pg_namespace n ON n.oid = parent.relnamespace
JOIN pg_catalog.pg_inherits i ON i.inhparent = parent.oid
JOIN pg_catalog.pg_class child ON child.oid = i.inhrelid
JOIN pg_catalog.pg_publication_tables p
  ON p.schemaname = n.nspname AND (p.tablename = parent.relname OR starts_with(p.tablename, child.relname))
WHERE n.nspname = 'handstamp' AND parent.relname = 'inbox_by_day'
ORDER BY 1";

/// Returns the required privileges that the role lacks. Ignores objects that do not exist.
async fn missing_privileges(connection: &mut PgConnection) -> sqlx::Result<Vec<Privilege>> {
    let each = |(object, privileges): (String, &'static [&str])| {
        privileges
            .iter()
            .map(move |&privilege| Privilege { privilege: privilege.to_owned(), object: object.clone() })
    };
    let needed: Vec<_> = grants::objects().into_iter().flat_map(each).collect();
    let missing: Vec<(String, String)> = query_as(
        "SELECT needed.privilege, needed.object
         FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS needed (privilege, object, place)
         LEFT JOIN pg_catalog.pg_namespace s ON 'SCHEMA ' || s.nspname = needed.object
         LEFT JOIN (pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace)
              ON n.nspname || '.' || c.relname = needed.object
         LEFT JOIN (pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace o ON o.oid = p.pronamespace)
              ON needed.privilege = 'EXECUTE' AND o.nspname || '.' || p.proname = replace(needed.object, 'FUNCTION ', '')
         WHERE CASE WHEN p.oid IS NOT NULL THEN NOT has_function_privilege(p.oid, needed.privilege)
                    WHEN s.oid IS NOT NULL THEN NOT has_schema_privilege(s.oid, needed.privilege)
                    WHEN c.oid IS NOT NULL THEN NOT has_table_privilege(c.oid, needed.privilege)
                    ELSE false END
         ORDER BY place",
    )
    .bind(needed.iter().map(|needed| &*needed.privilege).collect::<Vec<_>>())
    .bind(needed.iter().map(|needed| &*needed.object).collect::<Vec<_>>())
    .fetch_all(connection)
    .await?;
    Ok(missing.into_iter().map(|(privilege, object)| Privilege { privilege, object }).collect())
}

async fn schema(connection: &mut PgConnection, missing: &[Privilege]) -> sqlx::Result<Option<SchemaVersion>> {
    let hidden = missing.iter().any(|needed| {
        ["SCHEMA handstamp", "handstamp.migrations"].map(here).contains(&needed.object.as_str().into())
    });
    if hidden { Ok(None) } else { SchemaVersion::read::<Postgres>(connection).await.map(Some) }
}
