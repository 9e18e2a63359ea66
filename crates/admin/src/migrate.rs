use clap::{Args, ValueEnum};
use serde_json::json;
use sqlx::{Pool, Postgres, Sqlite};

use super::database::{self, Database};
use super::error::CliError;
use super::output::{self, OutputFormat};
use super::printable::printable;
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::migrate::{migrate, migration_sql, require_migrated};
use handstamp_inbox::server;

/// Create or upgrade the tables, or print the SQL to do so
#[derive(Debug, Args)]
pub(super) struct Migrate {
    /// Print the migrations, one transaction each, without connecting to a database
    #[arg(long, value_name = "DIALECT", conflicts_with = "json")]
    #[expect(clippy::option_option, reason = "the option can be given without its value")]
    print: Option<Option<Dialect>>,
    /// Also print the GRANT statements for this service role, if it will not own the tables
    #[arg(long)]
    role: Option<String>,
    /// Print only migrations above this version: `SELECT max(version) FROM handstamp.migrations`
    #[arg(long, value_name = "VERSION", default_value_t = 0, requires = "print")]
    above: i32,
    #[command(flatten)]
    format: OutputFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Dialect {
    Postgres,
    Sqlite,
}

impl Migrate {
    pub(super) async fn run(self, database: Option<Database>) -> Result<(), CliError> {
        let Some(dialect) = self.print else {
            return database::required(database)?.run(Tables(self.format)).await;
        };
        let dialect = dialect.unwrap_or(match database {
            Some(Database::Sqlite(_)) => Dialect::Sqlite,
            Some(Database::Postgres(_)) | None => Dialect::Postgres,
        });
        let role = self.role.unwrap_or_default();
        output::text(match dialect {
            Dialect::Postgres => migration_sql::<Postgres>(&role, self.above),
            Dialect::Sqlite => migration_sql::<Sqlite>(&role, self.above),
        })
    }
}

struct Tables(OutputFormat);

impl database::Command for Tables {
    const CREATES_TABLES: bool = true;

    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let was_current = require_migrated(pool).await.is_ok();
        migrate(pool).await?;
        // Only a warning, because an operator may migrate before upgrading the server.
        if let Err(failure) = server::examine(pool).await
            && failure.kind() == FailureKind::Configuration
        {
            eprintln!(
                "handstamp: warning: workers will not start: {}",
                printable(failure.to_string().as_bytes())
            );
        }
        let sentence =
            if was_current { "the inbox tables are already up to date" } else { "migrated the inbox tables" };
        self.0.print(sentence, &json!({ "changed": !was_current }))
    }
}
