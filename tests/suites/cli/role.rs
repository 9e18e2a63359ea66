//! A database role that is not an owner.

use handstamp_tests::{TestDatabase, unique};
use sqlx::{AssertSqlSafe, ConnectOptions, PgPool};

use crate::runner::CliRunner;

/// A role that may log in and nothing else. Roles belong to the whole server, so each has its own name.
pub struct Role<'a> {
    pub name: String,
    database: &'a TestDatabase,
}

impl<'a> Role<'a> {
    pub async fn create(database: &'a TestDatabase) -> Self {
        let name = unique("role");
        execute(database.pool(), format!("CREATE ROLE {name} LOGIN PASSWORD 'stamp'")).await;
        Self { name, database }
    }

    /// What `migrate --print` prints.
    pub async fn sql(&self) -> String {
        self.sql_above("0").await
    }

    /// The same for a database that has migrations up to this version.
    pub async fn sql_above(&self, version: &str) -> String {
        let arguments = ["migrate", "--print", "--role", &self.name, "--above", version];
        CliRunner::bare().run(arguments).await.done().to_owned()
    }

    /// Gives it what services need, in a database with the tables.
    pub async fn grant(&self) {
        let sql = self.sql().await;
        let grants = sql.find("GRANT USAGE ON SCHEMA").expect("they are at the end");
        execute(self.database.pool(), &sql[grants..]).await;
    }

    pub fn url(&self) -> String {
        let options = self.database.options().username(&self.name).password("stamp");
        options.to_url_lossy().to_string()
    }

    pub fn cli(&self) -> CliRunner {
        CliRunner::on(&self.url())
    }

    pub async fn drop(self) {
        let name = &self.name;
        execute(self.database.pool(), format!("DROP OWNED BY {name}; DROP ROLE {name}")).await;
    }
}

pub async fn execute(pool: &PgPool, sql: impl Into<String>) {
    sqlx::raw_sql(AssertSqlSafe(sql.into())).execute(pool).await.expect("the owner may do this");
}
