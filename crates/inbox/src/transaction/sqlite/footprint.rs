use sqlx::{AssertSqlSafe, Column as _, Row as _, Sqlite, SqliteConnection};

use crate::transaction::footprint::{Footprint, FootprintStore};

/// Each table, and a query for its values as literals.
const TABLES: &str = r#"
SELECT tables.name,
       printf('SELECT %s FROM "%w"', group_concat(printf('quote("%w") AS "%w"', columns.name, columns.name)), tables.name)
FROM pragma_table_list AS tables, pragma_table_info(tables.name) AS columns
WHERE tables.schema = 'main' AND tables.type = 'table'
  AND tables.name NOT GLOB 'handstamp_*' AND tables.name NOT GLOB 'sqlite_*'
GROUP BY tables.name"#;

impl FootprintStore for Sqlite {
    async fn count_changes(connection: &mut SqliteConnection) -> sqlx::Result<i64> {
        sqlx::query_scalar("SELECT total_changes()").fetch_one(connection).await
    }

    async fn start_footprint(_: &mut SqliteConnection, _: &mut Footprint) -> sqlx::Result<()> {
        Ok(())
    }

    /// SQLite does not record a row's writer, so this reads whole tables.
    async fn extend_footprint(
        connection: &mut SqliteConnection,
        footprint: &mut Footprint,
    ) -> sqlx::Result<()> {
        let tables: Vec<(String, String)> = sqlx::query_as(TABLES).fetch_all(&mut *connection).await?;
        for (table, sql) in tables {
            let rows = sqlx::query(AssertSqlSafe(sql)).fetch_all(&mut *connection).await?;
            let rows = rows.iter().map(|row| {
                let columns = row.columns().iter();
                columns
                    .map(|column| {
                        Ok((column.name().to_owned(), row.try_get::<String, _>(column.ordinal())?.into()))
                    })
                    .collect()
            });
            footprint.rows.insert(table, rows.collect::<sqlx::Result<_>>()?);
        }
        Ok(())
    }
}
