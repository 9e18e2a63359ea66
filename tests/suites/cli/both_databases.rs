//! Runs the same tests on PostgreSQL and SQLite.

use std::any::Any;
use std::time::Duration;

use anyhow::Context as _;
use handstamp_tests::eventually;
use sqlx::{AssertSqlSafe, Database, Pool, Postgres, Sqlite};

use crate::runner::{CliRunner, migrated};

/// Expands the items in a module per database, with `Db` as its type.
macro_rules! on_both {
    ($($item:item)*) => {
        mod postgres {
            use super::*;
            type Db = sqlx::Postgres;
            $($item)*
        }
        mod sqlite {
            use super::*;
            type Db = sqlx::Sqlite;
            $($item)*
        }
    };
}
pub(crate) use on_both;

pub struct Fixture<DB: Database> {
    pub pool: Pool<DB>,
    pub cli: CliRunner,
    pub url: String,
    _storage: Box<dyn Any>,
}

impl Fixture<Postgres> {
    pub async fn new() -> Self {
        let database = migrated().await;
        let (pool, url) = (database.pool().clone(), database.url());
        Self { pool, cli: CliRunner::on(&url), url, _storage: Box::new(database) }
    }

    /// Runs SQL in which `LONG_AGO` stands for a timestamp.
    pub async fn execute(&self, sql: &str) {
        let sql = sql.replace("LONG_AGO", "now() - interval '1 hour'");
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await.expect("run the statement");
    }
}

impl Fixture<Sqlite> {
    pub async fn new() -> Self {
        let directory = tempfile::tempdir().expect("create a directory");
        let url = format!("sqlite:{}", directory.path().join("inbox.db").display());
        let cli = CliRunner::on(&url);
        cli.run(["migrate"]).await.done();
        let pool = Pool::connect(&url).await.expect("open the database");
        Self { pool, cli, url, _storage: Box::new(directory) }
    }

    pub async fn execute(&self, sql: &str) {
        let sql = sql.replace("LONG_AGO", "unixepoch() - 3600").replace("handstamp.", "handstamp_");
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await.expect("run the statement");
    }
}

pub async fn until(what: &'static str, holds: impl AsyncFn() -> bool) {
    eventually(Duration::from_mins(1), async || holds().await.then_some(()).context(what)).await;
}
