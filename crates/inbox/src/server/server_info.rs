//! Collects database information for `handstamp doctor`, which evaluates it.

use sqlx::Pool;

use crate::db::CitusRefusal;
use crate::failure::Failure;
use crate::migrate::SchemaVersion;
use crate::transaction::TransactionStore;

/// The SQL for describing a server.
pub trait InfoStore: TransactionStore {
    /// Collects information about the database.
    fn server_info(pool: &Pool<Self>) -> impl Future<Output = Result<ServerInfo, Failure>> + Send;
}

/// Information about a database.
#[derive(Clone, Debug)]
pub enum ServerInfo {
    /// A PostgreSQL server and the connected role.
    Postgres(Box<PostgresInfo>),
    /// An SQLite file.
    Sqlite(SqliteInfo),
}

/// Information about a PostgreSQL server, as the connected role sees it.
#[derive(Clone, Debug)]
pub struct PostgresInfo {
    /// `server_version_num`.
    pub version: i32,
    /// How the database's text is encoded.
    pub encoding: String,
    /// Whether the server is a standby.
    pub recovering: bool,
    /// The role that is connected.
    pub role: String,
    /// Whether the role is a superuser.
    pub superuser: bool,
    pub database: String,
    /// The relevant settings, with their effective values for this role and database.
    pub settings: Vec<Setting>,
    /// The connection limits that apply.
    pub connection_limits: Vec<ConnectionLimit>,
    /// The schema versions, or `None` if the role cannot read them.
    pub schema: Option<SchemaVersion>,
    /// The existing inbox tables.
    pub tables: Vec<TableInfo>,
    /// Privileges that workers need and the role lacks.
    pub missing_privileges: Vec<Privilege>,
    /// The other roles that have privileges on the tables by default, each with the statement that removes them.
    pub inherited_grants: Vec<(String, String)>,
    /// The routines that change data with the owner's privileges, and that every role may run.
    pub public_routines: Vec<String>,
    /// `synchronous_standby_names`, if commits wait in vain for those.
    pub missing_standbys: Option<String>,
    /// The names of connected standbys that commits do not wait for.
    pub asynchronous_standbys: Vec<String>,
    /// The publications that include daily inbox tables.
    pub daily_table_publications: Vec<String>,
    /// The detected connection pooling mode.
    pub pooling: Pooling,
    /// Why workers refuse the Citus cluster, or `None` if the database does not have Citus.
    pub citus: Option<Vec<CitusRefusal>>,
}

/// A setting of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub name: String,
    /// Its value; times are in milliseconds.
    pub value: String,
    /// The value's source in `pg_settings`, such as `user`, `database` or `configuration file`.
    pub source: String,
}

/// A connection limit and its usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionLimit {
    /// The server, role or database that has the limit, for display.
    pub whose: String,
    /// The maximum number of connections.
    pub limit: i64,
    /// The current number of connections.
    pub used: i64,
}

/// One of the inbox tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableInfo {
    /// Its name, with the schema.
    pub name: String,
    /// Whether the table is unlogged, so that a server crash empties it.
    pub unlogged: bool,
    /// `None` if row-level security is disabled, and otherwise whether it applies to the role.
    pub row_security: Option<bool>,
    /// Whether autovacuum is disabled for the table.
    pub autovacuum_off: bool,
}

/// A privilege on a database object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Privilege {
    /// The privilege, such as `INSERT`.
    pub privilege: String,
    /// The object, such as `handstamp.inbox` or `SCHEMA handstamp`.
    pub object: String,
}

/// The connection pooling mode, detected by probing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pooling {
    /// Each client connection keeps its backend: no pooler, or session pooling.
    Own,
    /// Transaction pooling with support for prepared statements.
    ByTransaction,
    /// Statement pooling, which rejects transactions. Contains the error.
    ByStatement(String),
    /// The pooler does not support prepared statements. Contains the error.
    WithoutPreparedStatements(String),
    /// A transaction pooler, and a pool without a statement cache. sqlx then prepares and runs a statement in two round
    /// trips, which can reach different backends.
    WithoutStatementCache,
}

/// Information about an SQLite file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqliteInfo {
    /// The journal mode, such as `wal`.
    pub journal_mode: String,
    /// The connection's default `PRAGMA synchronous`: 0 OFF, 1 NORMAL, 2 FULL, 3 EXTRA.
    pub synchronous: i64,
    /// The write error, if the database is read-only.
    pub read_only: Option<String>,
    /// The schema version.
    pub schema: SchemaVersion,
}

/// Collects information about the database.
pub async fn server_info<DB: InfoStore>(pool: &Pool<DB>) -> Result<ServerInfo, Failure> {
    DB::server_info(pool).await
}
