//! A database per test, with the inbox tables and one table of effects that has no unique key, so that
//! an effect applied twice is seen.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use handstamp::migrate;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePoolOptions};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, Executor, PgConnection, Pool, Postgres, Sqlite};
use uuid::Uuid;

pub const POOL: u32 = 4;

const SQLITE_FILE: &str = "inbox.db";

/// How long a test waits for what must happen before it fails.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub const TABLES: &str = "CREATE TABLE effect (event text NOT NULL);
    CREATE TABLE parent (id integer PRIMARY KEY);
    CREATE TABLE child (parent integer REFERENCES parent DEFERRABLE INITIALLY DEFERRED);";

/// A database of its own, gone when dropped.
pub struct Database<DB: sqlx::Database> {
    pub pool: Pool<DB>,
    name: String,
    roles: Vec<String>,
    _directory: Option<tempfile::TempDir>,
}

pub fn server() -> PgConnectOptions {
    let url = std::env::var("DATABASE_URL")
        .unwrap_or_else(|_| panic!("no services: start them with `tests/services up` or run `tests/run`"));
    PgConnectOptions::from_str(&url).expect("DATABASE_URL is a PostgreSQL URL").disable_statement_logging()
}

/// The server without a pooler in between: for tests of single backends, which a pooler gives to whom it likes.
pub fn direct() -> PgConnectOptions {
    match std::env::var("DATABASE_DIRECT_URL") {
        Ok(url) => {
            PgConnectOptions::from_str(&url).expect("it is a PostgreSQL URL").disable_statement_logging()
        }
        Err(_) => server(),
    }
}

impl Database<Postgres> {
    /// Returns options that bypass any pooler.
    pub fn direct_options(&self) -> PgConnectOptions {
        direct().database(self.name())
    }

    /// An empty one.
    pub async fn empty() -> Self {
        Self::created_by(async |name| administer(format!("CREATE DATABASE {name}")).await).await
    }

    async fn created_by(create: impl AsyncFnOnce(&str)) -> Self {
        let name = format!("transaction_{}", Uuid::now_v7().simple());
        create(&name).await;
        let pool = PgPoolOptions::new().max_connections(POOL);
        let pool = pool.connect_with(server().database(&name)).await.expect("the new database answers");
        Self { pool, name, roles: Vec::new(), _directory: None }
    }

    pub async fn new() -> Self {
        let database = Self::created_by(handstamp_tests::create_with_inbox).await;
        prepare(&database.pool).await;
        database
            .pool
            .execute("ALTER TABLE effect ADD place int8 GENERATED ALWAYS AS IDENTITY")
            .await
            .expect("the table exists");
        database
    }

    /// A pool that connects as another role or with other settings.
    pub async fn pool_as(
        &self,
        options: impl FnOnce(PgConnectOptions) -> PgConnectOptions,
    ) -> Pool<Postgres> {
        let options = options(server().database(&self.name));
        PgPoolOptions::new().max_connections(POOL).connect_with(options).await.expect("the role connects")
    }

    /// A pool of a role of its own, who may do anything, with these settings. Not set by the connection: poolers
    /// refuse that.
    pub async fn pool_of_role(&mut self, settings: &[(&str, &str)]) -> Pool<Postgres> {
        let role = format!("role_{}", Uuid::now_v7().simple());
        administer(format!("CREATE ROLE {role} SUPERUSER LOGIN")).await;
        self.roles.push(role.clone());
        for (setting, value) in settings {
            administer(format!("ALTER ROLE {role} SET {setting} = '{value}'")).await;
        }
        self.pool_as(|options| options.username(&role)).await
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Database<Sqlite> {
    pub fn direct_options(&self) -> SqliteConnectOptions {
        self.pool.connect_options().as_ref().clone()
    }

    pub async fn empty() -> Self {
        Self::open(tempfile::tempdir().expect("a temporary directory")).await
    }

    async fn open(directory: tempfile::TempDir) -> Self {
        let options = SqliteConnectOptions::new()
            .filename(directory.path().join(SQLITE_FILE))
            .create_if_missing(true)
            .disable_statement_logging();
        let pool = SqlitePoolOptions::new().max_connections(POOL);
        let pool = pool.connect_with(options).await.expect("the new database opens");
        Self { pool, name: String::new(), roles: Vec::new(), _directory: Some(directory) }
    }

    pub async fn new() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::copy(sqlite_template().await, directory.path().join(SQLITE_FILE))
            .expect("the template is copied");
        let database = Self::open(directory).await;
        prepare(&database.pool).await;
        database
    }
}

/// Returns a migrated file, because running the migrations takes longer than most tests.
async fn sqlite_template() -> PathBuf {
    let mut hasher = DefaultHasher::new();
    handstamp::migration_sql::<Sqlite>("", 0).hash(&mut hasher);
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let template = folder.join(format!("inbox-{:x}.db", hasher.finish()));
    if !template.exists() {
        let draft = Database::open(tempfile::tempdir_in(folder).expect("a temporary directory")).await;
        migrate(&draft.pool).await.expect("the inbox tables are made");
        draft.pool.execute("PRAGMA wal_checkpoint(TRUNCATE)").await.expect("the log is moved into the file");
        draft.pool.close().await;
        // Renaming is atomic, so concurrent tests never copy an incomplete file.
        fs::rename(draft.direct_options().get_filename(), &template).expect("the template is saved");
    }
    template
}

async fn prepare<DB: handstamp::Store>(pool: &Pool<DB>)
where
    for<'a> &'a Pool<DB>: Executor<'a, Database = DB>,
{
    migrate(pool).await.expect("the inbox tables are made");
    pool.execute(sqlx::raw_sql(TABLES)).await.expect("the tables are made");
}

/// Runs a statement on the server's own database.
pub async fn administer(sql: String) {
    let mut connection = PgConnection::connect_with(&server()).await.expect("the server answers");
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut connection).await.expect("the statement runs");
    connection.close().await.expect("the connection closes");
}

impl<DB: sqlx::Database> Drop for Database<DB> {
    fn drop(&mut self) {
        if self.name.is_empty() {
            return;
        }
        let database = format!("DROP DATABASE {} WITH (FORCE)", self.name);
        let roles = std::mem::take(&mut self.roles);
        let dropper = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                administer(database).await;
                for role in roles {
                    administer(format!("DROP ROLE {role}")).await;
                }
            });
        });
        let _ = dropper.join();
    }
}
