pub(crate) mod info;
mod pooler;

use sqlx::{PgConnection, Pool, Postgres, Row as _};

use super::server_info::Pooling;
use super::{CHECK_THE_ADDRESS, ServerCheck, ServerStore};
use crate::db::citus::Cluster;
use crate::db::schema::raw_sql;
use crate::db::{Dialect as _, acquire, within};
use crate::failure::{Failure, FailureKind};
use crate::migrate::postgres::unsupported;

impl ServerStore for Postgres {
    async fn examine(pool: &Pool<Postgres>) -> Result<ServerCheck, Failure> {
        let mut connection = acquire(pool).await?;
        let settings = within(Postgres::STATEMENT_TIMEOUT, settings(&mut connection));
        let Settings { version, encoding, fsync, recovering } =
            settings.await.map_err(|error| Failure::environment("reading the server's settings", error))?;
        drop(connection);
        if let Some(text) = unsupported(version, &encoding) {
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        if recovering {
            let text =
                "the server is a read-only standby: connect to the primary, or restart after a promotion";
            return Err(Failure::new(FailureKind::Environment, text));
        }
        let has_two = pool.options().get_max_connections() > 1;
        let pooling = if has_two {
            Some(pooler::detect(pool).await?)
        } else {
            Box::pin(pooler::detect_beside(pool)).await
        };
        if let Some(refusal) = pooling.as_ref().and_then(pooler::refusal) {
            return Err(refusal);
        }
        examine_citus(pool, false).await?;
        let warning =
            "fsync is off: a crash of the database host can lose committed transactions; turn it on";
        let warnings = if fsync { Vec::new() } else { vec![warning.to_owned()] };
        Ok(ServerCheck { warnings, can_listen: has_two && matches!(pooling, Some(Pooling::Own)) })
    }

    async fn examine_for_days(pool: &Pool<Postgres>) -> Result<(), Failure> {
        examine_citus(pool, true).await
    }

    fn advice(refused: &sqlx::Error) -> &'static str {
        pooler::advice(refused).or_else(|| security_advice(refused)).unwrap_or(CHECK_THE_ADDRESS)
    }
}

async fn examine_citus(pool: &Pool<Postgres>, by_day: bool) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    let cluster = within(Postgres::STATEMENT_TIMEOUT, Cluster::detect(&mut connection))
        .await
        .map_err(|error| Failure::environment("reading Citus's metadata", error))?;
    match cluster.and_then(|cluster| cluster.refusals(by_day).into_iter().next()) {
        Some(refusal) => Err(Failure::new(FailureKind::Configuration, refusal.to_string())),
        None => Ok(()),
    }
}

fn security_advice(error: &sqlx::Error) -> Option<&'static str> {
    let text = error.to_string();
    if text.contains("without TLS support") {
        Some("enable handstamp's `tls` feature")
    } else if text.contains("certificate verify failed") {
        Some(
            "set sslrootcert (PGSSLROOTCERT) to the server's CA, or SSL_CERT_FILE to a CA bundle, and use a host name that the certificate lists",
        )
    } else {
        match &*error.as_database_error()?.code()? {
            "28P01" => Some("correct the user name or the password, which must be percent-encoded in a URL"),
            "28000" if text.contains("no encryption") => {
                Some("the server may require TLS: set sslmode=verify-full")
            }
            _ => None,
        }
    }
}

struct Settings {
    version: i32,
    encoding: String,
    fsync: bool,
    recovering: bool,
}

/// Reads the server's settings without a prepared statement. A pooler that does not support them then fails in the
/// probe, which names the cause.
async fn settings(connection: &mut PgConnection) -> sqlx::Result<Settings> {
    let row = raw_sql(
        "SELECT current_setting('server_version_num')::int4, current_setting('server_encoding'),
                current_setting('fsync')::bool, pg_is_in_recovery()",
    )
    .fetch_one(connection)
    .await?;
    Ok(Settings {
        version: row.try_get(0)?,
        encoding: row.try_get(1)?,
        fsync: row.try_get(2)?,
        recovering: row.try_get(3)?,
    })
}
