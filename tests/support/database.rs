//! A database per test.

use std::str::FromStr;
use std::thread;

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, PgConnection, PgPool};

use crate::{create_with_inbox, postgres_direct_url, postgres_url, unique};

/// A PostgreSQL database for one test. Dropped with this value, even if clients are still connected.
#[derive(Debug)]
pub struct TestDatabase {
    name: String,
    server: PgConnectOptions,
    /// The options for bypassing any pooler.
    direct: PgConnectOptions,
    pool: PgPool,
}

impl TestDatabase {
    /// Creates a database on the shared server.
    pub async fn new() -> Self {
        Self::behind(&postgres_url()).await
    }

    /// Creates a database on the shared server, accessed through a pooler.
    pub async fn behind(pooler: &str) -> Self {
        Self::make(pooler, &postgres_direct_url()).await
    }

    /// Creates a database on a given server, such as a [`PrivatePostgres`](crate::PrivatePostgres).
    pub async fn on(url: &str) -> Self {
        if is_shared(url) { Self::new().await } else { Self::make(url, url).await }
    }

    /// Creates a database with the inbox's tables, on the shared server.
    pub async fn with_inbox() -> Self {
        let name = unique("test");
        create_with_inbox(&name).await;
        Self::open(&postgres_url(), &postgres_direct_url(), name)
    }

    /// Creates a database with the inbox's tables, on a given server.
    pub async fn with_inbox_on(url: &str) -> Self {
        if is_shared(url) {
            return Self::with_inbox().await;
        }
        let database = Self::on(url).await;
        handstamp::migrate(&database.pool).await.expect("failed to create the inbox");
        database
    }

    async fn make(url: &str, direct: &str) -> Self {
        let name = unique("test");
        let create = format!("CREATE DATABASE {name}");
        execute(&parse(direct), create).await.unwrap_or_else(|error| panic!("no database at {url}: {error}"));
        Self::open(url, direct, name)
    }

    fn open(url: &str, direct: &str, name: String) -> Self {
        let (server, direct) = (parse(url), parse(direct));
        let pool = PgPoolOptions::new().max_connections(10).connect_lazy_with(server.clone().database(&name));
        Self { name, server, direct, pool }
    }

    /// A pool of up to ten connections.
    #[must_use]
    pub fn pool(&self) -> &PgPool {
        &self.pool
    }

    /// Returns the connection options, for pools with other settings or roles.
    #[must_use]
    pub fn options(&self) -> PgConnectOptions {
        self.server.clone().database(&self.name)
    }

    /// Opens a connection that bypasses any pooler, so that its session state outlives a transaction.
    pub async fn connect_directly(&self) -> PgConnection {
        let options = self.direct.clone().database(&self.name);
        PgConnection::connect_with(&options).await.expect("the server answers")
    }

    /// Returns a pool of up to three direct connections.
    #[must_use]
    pub fn direct_pool(&self) -> PgPool {
        PgPoolOptions::new().max_connections(3).connect_lazy_with(self.direct.clone().database(&self.name))
    }

    /// Returns the URL, for other processes.
    #[must_use]
    pub fn url(&self) -> String {
        self.options().to_url_lossy().into()
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        let server = self.direct.clone();
        let drop = format!("DROP DATABASE IF EXISTS {} WITH (FORCE)", self.name);
        // Use a new thread and runtime, because this call may block the test's runtime.
        let dropped = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(execute(&server, drop))
        });
        match dropped.join() {
            Ok(Ok(())) => {}
            // Do not panic: a fault test's server may be down by now.
            Ok(Err(error)) => eprintln!("{} is left behind: {error}", self.name),
            Err(_) => eprintln!("{} is left behind", self.name),
        }
    }
}

fn parse(url: &str) -> PgConnectOptions {
    PgConnectOptions::from_str(url).expect("the server's URL is a PostgreSQL URL")
}

/// There may be no shared server.
fn is_shared(url: &str) -> bool {
    std::env::var("DATABASE_URL").is_ok_and(|shared| shared == url)
}

async fn execute(server: &PgConnectOptions, statement: String) -> sqlx::Result<()> {
    let mut connection = PgConnection::connect_with(server).await?;
    sqlx::query(AssertSqlSafe(statement)).execute(&mut connection).await?;
    connection.close().await
}

#[cfg(test)]
#[cfg(feature = "full")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_database_is_dropped_despite_open_connections() {
        let database = TestDatabase::new().await;
        let (name, server) = (database.name.clone(), database.server.clone());
        let _open = database.pool().acquire().await.expect("the database answers");
        drop(database);
        let mut connection = PgConnection::connect_with(&server).await.expect("the server answers");
        let left: i64 = sqlx::query_scalar("SELECT count(*) FROM pg_database WHERE datname = $1")
            .bind(name)
            .fetch_one(&mut connection)
            .await
            .expect("the catalog answers");
        assert_eq!(left, 0);
    }

    #[tokio::test]
    async fn each_copy_of_the_template_is_migrated_and_separate() {
        let (one, other) = tokio::join!(TestDatabase::with_inbox(), TestDatabase::with_inbox());
        sqlx::raw_sql("DROP SCHEMA handstamp CASCADE").execute(one.pool()).await.expect("it has the schema");
        handstamp::require_migrated(other.pool()).await.expect("it has every migration");
    }
}
