//! Selects the PostgreSQL schema of the inbox tables. Statements are written for `handstamp` and rewritten here.

use std::borrow::Cow;
use std::env;
use std::sync::LazyLock;

use sha2::{Digest, Sha256};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::{Query, QueryAs, QueryScalar};
use sqlx::{AssertSqlSafe, FromRow, Postgres, RawSql, SqlSafeStr, SqlStr};

/// The environment variable that overrides the schema, for installations that share a database. It is not a worker
/// option because the CLI and the handlers' writes must use the same schema.
const VARIABLE: &str = "HANDSTAMP_SCHEMA";
const DEFAULT: &str = "handstamp";
/// The longest identifier that PostgreSQL does not truncate.
const MAX_LENGTH: usize = 63;

static SCHEMA: LazyLock<String> = LazyLock::new(|| {
    let given = env::var_os(VARIABLE).filter(|name| !name.is_empty());
    given.map_or_else(|| DEFAULT.to_owned(), |name| name.to_string_lossy().into_owned())
});

/// Returns an error message if the configured schema name is invalid.
pub(crate) fn unusable() -> Option<String> {
    why_unusable(&SCHEMA)
}

fn why_unusable(schema: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    let is_usable = schema.len() <= MAX_LENGTH
        && schema.bytes().all(is_plain)
        && !schema.starts_with(|first: char| first.is_ascii_digit())
        && !schema.starts_with("pg_");
    (!is_usable).then(|| {
        format!(
            "{VARIABLE} is `{schema}`, which is not a valid schema name: use up to {MAX_LENGTH} lowercase \
             letters, digits and `_`, not starting with a digit or `pg_`, or unset it to use `{DEFAULT}`"
        )
    })
}

/// Rewrites `text` to use the configured schema.
pub(crate) fn here(text: &str) -> Cow<'_, str> {
    within(&SCHEMA, text)
}

fn within<'a>(schema: &str, text: &'a str) -> Cow<'a, str> {
    if schema == DEFAULT { Cow::Borrowed(text) } else { Cow::Owned(text.replace(DEFAULT, schema)) }
}

/// Returns a number specific to the configured schema: `default` for the default schema, otherwise a hash of its name.
pub(crate) fn number(default: i64) -> i64 {
    if *SCHEMA == DEFAULT {
        return default;
    }
    let digest = Sha256::digest(SCHEMA.as_bytes());
    digest.iter().take(8).fold(0, |number, byte| number << 8 | i64::from(*byte))
}

pub(super) fn sql(statement: &'static str) -> SqlStr {
    AssertSqlSafe(here(statement)).into_sql_str()
}

/// Returns a statement that was assembled from constants, in the configured schema.
pub(crate) fn in_schema(statement: String) -> SqlStr {
    AssertSqlSafe(if *SCHEMA == DEFAULT { statement } else { here(&statement).into_owned() }).into_sql_str()
}

/// Like [`query`], for a statement that was assembled from constants.
pub(crate) fn assembled<'q>(statement: String) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(in_schema(statement))
}

/// Like [`raw_sql`], for statements that were assembled from constants and hexadecimal digits.
pub(crate) fn assembled_raw(statements: String) -> RawSql {
    sqlx::raw_sql(in_schema(statements))
}

/// Like [`sqlx::query`], in the configured schema.
pub(crate) fn query<'q>(statement: &'static str) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(sql(statement))
}

/// Like [`sqlx::query_as`], in the configured schema.
pub(crate) fn query_as<'q, O>(statement: &'static str) -> QueryAs<'q, Postgres, O, PgArguments>
where
    O: for<'r> FromRow<'r, PgRow>,
{
    sqlx::query_as(sql(statement))
}

/// Like [`sqlx::query_scalar`], in the configured schema.
pub(crate) fn query_scalar<'q, O>(statement: &'static str) -> QueryScalar<'q, Postgres, O, PgArguments>
where
    (O,): for<'r> FromRow<'r, PgRow>,
{
    sqlx::query_scalar(sql(statement))
}

/// Like [`sqlx::raw_sql`], in the configured schema.
pub(crate) fn raw_sql(statement: &'static str) -> RawSql {
    sqlx::raw_sql(sql(statement))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c23_statements_use_the_configured_schema() {
        let statement = "SELECT FROM handstamp.inbox WHERE 'handstamp.inbox'::regclass IS NOT NULL";
        assert_eq!(within("handstamp", statement), statement);
        assert_eq!(
            within("billing", statement),
            "SELECT FROM billing.inbox WHERE 'billing.inbox'::regclass IS NOT NULL"
        );
    }

    #[test]
    fn a_schema_that_would_need_quotes_is_refused() {
        for usable in ["handstamp", "billing_2", "_x"] {
            assert_eq!(why_unusable(usable), None);
        }
        for unusable in ["Billing", "my-schema", "a b", "a;b", "2x", "pg_billing", "ä", &"x".repeat(64)] {
            assert!(why_unusable(unusable).is_some_and(|text| text.contains(unusable)), "{unusable}");
        }
    }
}
