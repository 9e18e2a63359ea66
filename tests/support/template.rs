//! A migrated database that tests copy, which costs far less than running every migration again.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres};

use crate::{postgres_direct_url, unique};

/// Creates a database with the inbox's tables, on the shared server.
pub async fn create_with_inbox(name: &str) {
    copy_template(name).await.expect("failed to copy the template database");
}

async fn copy_template(name: &str) -> anyhow::Result<()> {
    let server: PgConnectOptions = postgres_direct_url().parse()?;
    let mut connection = PgConnection::connect_with(&server).await?;
    let template = template(&mut connection, server).await?;
    // Copying files is cheaper than logging every page, but forces two checkpoints, which are slow on a disk.
    let in_memory = "SELECT FROM pg_settings WHERE name = 'data_directory' AND setting LIKE '/dev/shm/%'";
    let strategy = connection.fetch_optional(in_memory).await?.map_or("wal_log", |_| "file_copy");
    let create = format!("CREATE DATABASE {name} TEMPLATE {template} STRATEGY {strategy}");
    connection.execute(AssertSqlSafe(create)).await?;
    Ok(connection.close().await?)
}

/// Returns the template's name. The first caller creates it.
async fn template(connection: &mut PgConnection, server: PgConnectOptions) -> anyhow::Result<String> {
    // A server can outlive an edit of the migrations.
    let mut hasher = DefaultHasher::new();
    handstamp::migration_sql::<Postgres>("", 0).hash(&mut hasher);
    let name = format!("template_{:x}", hasher.finish());
    sqlx::query("SELECT pg_advisory_lock(hashtext($1))").bind(&name).execute(&mut *connection).await?;
    let find = sqlx::query("SELECT FROM pg_database WHERE datname = $1").bind(&name);
    if find.fetch_optional(&mut *connection).await?.is_none() {
        // It gets its name last, so that a killed test leaves no incomplete template.
        let draft = unique("draft");
        connection.execute(AssertSqlSafe(format!("CREATE DATABASE {draft}"))).await?;
        let pool = PgPoolOptions::new().connect_with(server.database(&draft)).await?;
        handstamp::migrate(&pool).await?;
        pool.close().await;
        for change in ["ALLOW_CONNECTIONS false".to_owned(), format!("RENAME TO {name}")] {
            connection.execute(AssertSqlSafe(format!("ALTER DATABASE {draft} {change}"))).await?;
        }
    }
    connection.execute("SELECT pg_advisory_unlock_all()").await?;
    Ok(name)
}
