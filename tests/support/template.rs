//! A migrated database that tests copy, which costs far less than running every migration again.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres};

use crate::{postgres_direct_url, unique};

/// Returns the name of a template database with the inbox's tables, on the shared server. The first caller creates it.
pub async fn inbox_template() -> String {
    create().await.expect("failed to create the template database")
}

async fn create() -> anyhow::Result<String> {
    // A server can outlive an edit of the migrations.
    let mut hasher = DefaultHasher::new();
    handstamp::migration_sql::<Postgres>("", 0).hash(&mut hasher);
    let name = format!("template_{:x}", hasher.finish());
    let server: PgConnectOptions = postgres_direct_url().parse()?;
    let mut connection = PgConnection::connect_with(&server).await?;
    sqlx::query("SELECT pg_advisory_lock(hashtext($1))").bind(&name).execute(&mut connection).await?;
    let find = sqlx::query("SELECT FROM pg_database WHERE datname = $1").bind(&name);
    if find.fetch_optional(&mut connection).await?.is_none() {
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
    connection.close().await?;
    Ok(name)
}
