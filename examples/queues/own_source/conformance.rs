//! Runs the conformance suite on the source.

use handstamp::Message;
use handstamp::source::async_trait;
use handstamp::testing::conformance::{self, TestQueue};
use sqlx::SqlitePool;
use sqlx::sqlite::SqliteConnectOptions;
use tempfile::TempDir;

use crate::table_source::{SCHEMA, TableSource};

struct Table {
    pool: SqlitePool,
    folder: TempDir,
}

impl Table {
    async fn create() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let options = SqliteConnectOptions::new().filename(folder.path().join("queue.db"));
        let pool = SqlitePool::connect_with(options.create_if_missing(true)).await.expect("a database");
        sqlx::raw_sql(SCHEMA).execute(&pool).await.expect("a table");
        Self { pool, folder }
    }
}

#[async_trait]
impl TestQueue for Table {
    type Source = TableSource;

    fn source(&self) -> TableSource {
        TableSource::new(self.folder.path().join("queue.db"))
    }

    async fn publish(&self, messages: &[Message]) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut transaction = self.pool.begin().await.expect("a transaction");
        for message in messages {
            let headers: Vec<_> =
                message.headers().iter().map(|(name, value)| (text(name), value.map(text))).collect();
            sqlx::query("INSERT INTO messages (key, headers, payload) VALUES (?, ?, ?)")
                .bind(message.key())
                .bind(serde_json::to_string(&headers).expect("JSON"))
                .bind(message.payload())
                .execute(&mut *transaction)
                .await
                .expect("an insert");
        }
        transaction.commit().await.expect("a commit");
    }

    async fn recreate(&self) {
        sqlx::query("DROP TABLE messages").execute(&self.pool).await.expect("no table");
        sqlx::raw_sql(SCHEMA).execute(&self.pool).await.expect("a table");
    }

    async fn misconfigured(&self, _secret: &str) -> Vec<TableSource> {
        vec![TableSource::new(self.folder.path().join("missing.db"))]
    }

    fn is_ordered(&self) -> bool {
        false
    }
}

conformance::tests!(Table::create().await);
