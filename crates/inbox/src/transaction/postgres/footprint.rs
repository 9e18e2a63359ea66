use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection, Postgres, Row as _};

use crate::db::schema::{query_as, query_scalar, raw_sql};
use crate::transaction::footprint::{Footprint, FootprintStore};

/// Each readable table: its quoted name, its timestamp columns, and this session's recent writes and deletions.
const TABLES: &str = "
SELECT format('%I.%I', schemaname, relname),
       ARRAY (SELECT attname::text FROM pg_catalog.pg_attribute
              WHERE attrelid = relid AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)),
       n_tup_ins + n_tup_upd, n_tup_del
FROM pg_catalog.pg_stat_xact_user_tables
WHERE schemaname <> 'handstamp' AND schemaname !~ '^pg_' AND has_table_privilege(relid, 'SELECT')";

/// A row of [`TABLES`].
struct Table {
    name: String,
    timestamps: Vec<String>,
    written: i64,
    deleted: i64,
}

impl FromRow<'_, PgRow> for Table {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.try_get(0)?,
            timestamps: row.try_get(1)?,
            written: row.try_get(2)?,
            deleted: row.try_get(3)?,
        })
    }
}

impl FootprintStore for Postgres {
    async fn count_changes(connection: &mut PgConnection) -> sqlx::Result<i64> {
        let count = "SELECT coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::int8 FROM pg_catalog.pg_stat_xact_user_tables";
        query_scalar(count).fetch_one(connection).await
    }

    async fn start_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        // The counters include earlier transactions that the session has not yet reported.
        for Table { name: table, deleted, .. } in query_as::<Table>(TABLES).fetch_all(connection).await? {
            *footprint.deleted.entry(table).or_default() -= deleted;
        }
        Ok(())
    }

    async fn extend_footprint(connection: &mut PgConnection, footprint: &mut Footprint) -> sqlx::Result<()> {
        let mut savepoint = connection.begin().await?;
        // Runs deferred triggers, which a transaction that rolls back would never reach.
        raw_sql("SET CONSTRAINTS ALL IMMEDIATE").execute(&mut *savepoint).await?;
        savepoint.commit().await?;
        // The handler's role may not see all rows. The rollback restores it.
        let mut savepoint = connection.begin().await?;
        raw_sql("SET LOCAL role TO DEFAULT").execute(&mut *savepoint).await?;
        for Table { name: table, timestamps, written, deleted } in
            query_as::<Table>(TABLES).fetch_all(&mut *savepoint).await?
        {
            *footprint.deleted.entry(table.clone()).or_default() += deleted;
            if written == 0 && !footprint.rows.contains_key(&table) {
                continue;
            }
            // Other tests may share the table. A visible row whose writer is in progress is this transaction's.
            let sql = format!(
                "SELECT xmin::text, (to_jsonb(written.*) - $1)::text FROM ONLY {table} AS written
                 WHERE xmin::text = ANY ($2) OR CASE WHEN age(xmin) <= 0 THEN
                     pg_xact_status((pg_current_xact_id()::text::int8 - age(xmin))::text::xid8) = 'in progress' END"
            );
            let writers: Vec<_> = footprint.writers.iter().cloned().collect();
            let query =
                sqlx::query_as::<_, (String, String)>(AssertSqlSafe(sql)).bind(timestamps).bind(writers);
            let mut rows = Vec::new();
            for (writer, row) in query.fetch_all(&mut *savepoint).await? {
                footprint.writers.insert(writer);
                rows.push(serde_json::from_str(&row).map_err(sqlx::Error::decode)?);
            }
            footprint.rows.insert(table, rows);
        }
        savepoint.rollback().await
    }
}
