use super::settings::{self, quoted};
use super::{Finding, replication, schema};
use handstamp_inbox::db::CitusRefusal;
use handstamp_inbox::migrate::OLDEST;
use handstamp_inbox::server::server_info::{ConnectionLimit, Pooling, PostgresInfo, TableInfo};

/// The default size of an sqlx pool.
const DEFAULT_POOL_SIZE: i64 = 10;
/// The minimum number of connections that a worker needs.
const MIN_CONNECTIONS: i64 = 3;

pub(super) fn evaluate(facts: &PostgresInfo) -> Vec<Finding> {
    let mut findings =
        vec![version(facts), encoding(facts), standby(facts), role(facts), schema::evaluate(facts.schema)];
    findings.extend(privileges(facts));
    findings.extend(facts.inherited_grants.iter().map(inherited_grant));
    findings.extend(public_routines(&facts.public_routines));
    findings.push(pooling(&facts.pooling));
    findings.extend(facts.citus.as_deref().map_or_default(citus));
    findings.extend(settings::evaluate(facts));
    findings.extend(facts.tables.iter().flat_map(|table| evaluate_table(table, facts)));
    findings.extend(replication::evaluate(facts));
    findings.push(connections(&facts.connection_limits));
    findings
}

fn version(facts: &PostgresInfo) -> Finding {
    const CHECK: &str = "version";
    let (major, minor) = (facts.version / 10_000, facts.version % 10_000);
    let subject = format!("PostgreSQL {major}.{minor}");
    if facts.version < OLDEST {
        let meaning = "this version is unsupported, so workers will not start";
        return Finding::danger(CHECK, subject, meaning, "Upgrade the server to PostgreSQL 15 or newer");
    }
    Finding::ok(CHECK, subject, "15 or newer")
}

fn encoding(facts: &PostgresInfo) -> Finding {
    const CHECK: &str = "encoding";
    let subject = format!("database {} is encoded in {}", quoted(&facts.database), facts.encoding);
    if facts.encoding == "UTF8" {
        return Finding::ok(CHECK, subject, "supports all Unicode text");
    }
    Finding::danger(
        CHECK,
        subject,
        "this encoding cannot reliably store Unicode text, so workers will not start",
        "Run `CREATE DATABASE … ENCODING 'UTF8' TEMPLATE template0` and move the data there",
    )
}

fn standby(facts: &PostgresInfo) -> Finding {
    const CHECK: &str = "standby";
    if !facts.recovering {
        return Finding::ok(CHECK, "the server is a primary", "accepts writes");
    }
    Finding::danger(
        CHECK,
        "the server is a standby",
        "a standby is read-only, so workers cannot apply messages",
        "Point DATABASE_URL at the primary, or promote this server with `pg_promote()`",
    )
}

fn role(facts: &PostgresInfo) -> Finding {
    const CHECK: &str = "superuser";
    let role = quoted(&facts.role);
    if !facts.superuser {
        return Finding::ok(CHECK, format!("role {role} is not a superuser"), "privilege checks apply");
    }
    Finding::warning(
        CHECK,
        format!("role {role} is a superuser"),
        "handlers that use this role bypass all privilege checks. If your service uses another role, run \
         this command as that role",
        "Create a service role with the GRANT statements from `handstamp migrate --print --role NAME`",
    )
}

fn privileges(facts: &PostgresInfo) -> Vec<Finding> {
    const CHECK: &str = "rights";
    let role = quoted(&facts.role);
    if facts.missing_privileges.is_empty() {
        return vec![Finding::ok(
            CHECK,
            format!("privileges of role {role}"),
            "all required privileges on existing tables are granted",
        )];
    }
    let finding = |missing: &handstamp_inbox::server::server_info::Privilege| {
        Finding::danger(
            CHECK,
            format!("role {role} lacks {} on {}", missing.privilege, missing.object),
            "workers fail when they need this privilege",
            format!(
                "Run `GRANT {} ON {} TO {role}` as the owner of the tables",
                missing.privilege, missing.object
            ),
        )
    };
    facts.missing_privileges.iter().map(finding).collect()
}

fn inherited_grant((role, statement): &(String, String)) -> Finding {
    Finding::warning(
        "inherited_grants",
        format!(
            "role {role} has inherited privileges on the inbox tables from their owner's default privileges"
        ),
        "it may be able to read payloads and saved replies, or to delete event keys",
        format!("Unless your application uses that role, run `{statement}` as the owner of the tables"),
    )
}

fn public_routines(routines: &[String]) -> Option<Finding> {
    let routines = Some(routines.join(", ")).filter(|routines| !routines.is_empty())?;
    Some(Finding::warning(
        "public_routines",
        "routines that run as the tables' owner are granted to PUBLIC, as after a restore without privileges",
        "any role that may use the schema can empty daily tables, and SQL producers with only the documented grant \
         are refused",
        format!(
            "Run `REVOKE ALL ON ROUTINE {routines} FROM PUBLIC` as the owner of the tables. First give each \
             worker's role the GRANTs from `handstamp migrate --print --role NAME`"
        ),
    ))
}

fn pooling(pooling: &Pooling) -> Finding {
    const CHECK: &str = "pooler";
    const REMEDY: &str = "Use PgBouncer 1.21 or newer with `pool_mode = transaction` and `max_prepared_statements` above 0, \
                          or connect to the server itself";
    match pooling {
        Pooling::Own => Finding::ok(
            CHECK,
            "each connection keeps its backend process",
            "direct connection or session pooling",
        ),
        Pooling::ByTransaction => Finding::ok(
            CHECK,
            "a pooler in transaction mode",
            "prepared statements work. Handlers must not rely on session state (SET, LISTEN, session \
             advisory locks, temporary tables)",
        ),
        Pooling::WithoutStatementCache => Finding::danger(
            CHECK,
            "a pooler in transaction mode, and no statement cache",
            "another client's statement could be executed, so workers will not start",
            "Remove `statement-cache-capacity=0` from the URL",
        ),
        Pooling::ByStatement(error) => Finding::danger(
            CHECK,
            "a pooler in statement mode",
            format!("workers cannot open transactions ({error})"),
            REMEDY,
        ),
        Pooling::WithoutPreparedStatements(reason) => Finding::danger(
            CHECK,
            "a pooler without support for prepared statements",
            format!("the wrong statement could be executed, so workers will not start ({reason})"),
            REMEDY,
        ),
    }
}

fn citus(refusals: &[CitusRefusal]) -> Vec<Finding> {
    const CHECK: &str = "citus";
    if refusals.is_empty() {
        return vec![Finding::ok(CHECK, "the server is a Citus coordinator", "the setup is supported")];
    }
    let finding = |CitusRefusal { subject, reason, remedy }: &CitusRefusal| {
        Finding::danger(CHECK, subject, format!("workers will not start: {reason}"), remedy)
    };
    refusals.iter().map(finding).collect()
}

fn evaluate_table(table: &TableInfo, facts: &PostgresInfo) -> Vec<Finding> {
    let TableInfo { name, unlogged, row_security, autovacuum_off } = table;
    let mut findings = Vec::new();
    if *unlogged {
        findings.push(Finding::danger(
            "unlogged",
            format!("{name} is unlogged"),
            "a crash or failover empties the table, so messages can be lost or applied twice",
            format!("Run `ALTER TABLE {name} SET LOGGED`"),
        ));
    }
    if let Some(applies) = row_security {
        let remedy = format!("Run `ALTER TABLE {name} DISABLE ROW LEVEL SECURITY`");
        findings.push(if *applies {
            Finding::danger(
                "row_security",
                format!("row-level security hides rows of {name} from role {}", quoted(&facts.role)),
                "workers can miss processed event keys or fail to write rows",
                remedy,
            )
        } else {
            Finding::warning(
                "row_security",
                format!("row-level security is enabled on {name}"),
                "this role bypasses it, but it can hide rows from a worker with another role",
                remedy,
            )
        });
    }
    if *autovacuum_off {
        findings.push(Finding::warning(
            "table_autovacuum",
            format!("autovacuum is off for {name}"),
            "dead rows accumulate, which bloats the table and slows down workers",
            format!("Run `ALTER TABLE {name} RESET (autovacuum_enabled)`"),
        ));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("table", name.clone(), "logged, vacuumed, and no policy hides rows"));
    }
    findings
}

/// Checks the connection limit with the least headroom.
fn connections(limits: &[ConnectionLimit]) -> Finding {
    const CHECK: &str = "connections";
    let free = |connection_limit: &ConnectionLimit| (connection_limit.limit - connection_limit.used).max(0);
    let Some(tightest) = limits.iter().min_by_key(|connection_limit| free(connection_limit)) else {
        return Finding::ok(CHECK, "connections", "no limit found");
    };
    let ConnectionLimit { whose, limit, used } = tightest;
    let subject = format!("{} of {limit} connections of {whose} are free", free(tightest));
    let remedy = match whose.as_str() {
        "the server" => {
            "Raise `max_connections` (requires a restart), reduce pool sizes, or use PgBouncer".to_owned()
        }
        whose => {
            format!("Run `ALTER {whose} CONNECTION LIMIT {}`", (used + DEFAULT_POOL_SIZE).max(limit * 2))
        }
    };
    match free(tightest) {
        free if free < MIN_CONNECTIONS => Finding::danger(
            CHECK,
            subject,
            "a new worker cannot get enough connections to process messages",
            remedy,
        ),
        free if free < DEFAULT_POOL_SIZE => Finding::warning(
            CHECK,
            subject,
            format!("a new worker cannot fill a default pool of {DEFAULT_POOL_SIZE} connections"),
            remedy,
        ),
        _ => Finding::ok(CHECK, subject, "enough for one more worker"),
    }
}

#[cfg(test)]
mod tests {
    use handstamp_inbox::migrate::SchemaVersion;

    use super::super::Severity::{self, Danger, Ok, Warning};
    use super::super::fixtures;
    use super::*;

    fn severity(check: &str, change: impl FnOnce(&mut PostgresInfo)) -> Severity {
        let mut facts = fixtures::facts();
        change(&mut facts);
        let found = evaluate(&facts).into_iter().find(|finding| finding.check == check);
        found.unwrap_or_else(|| panic!("{check} is not checked")).severity
    }

    #[test]
    fn a_healthy_server_passes() {
        let finding = evaluate(&fixtures::facts()).into_iter().find(|finding| finding.severity != Ok);
        assert_eq!(finding, None);
    }

    /// Tested here because no test server runs an unsupported version.
    #[test]
    fn a_server_that_is_too_old_is_a_danger() {
        assert_eq!(severity("version", |facts| facts.version = 149_999), Danger);
        assert_eq!(severity("version", |facts| facts.version = 150_000), Ok);
    }

    #[test]
    fn a_standby_is_a_danger() {
        assert_eq!(severity("standby", |facts| facts.recovering = true), Danger);
    }

    #[test]
    fn a_rejected_citus_setup_is_a_danger() {
        assert_eq!(severity("citus", |facts| facts.citus = Some(Vec::new())), Ok);
        let refusal = CitusRefusal { subject: String::new(), reason: "", remedy: String::new() };
        assert_eq!(severity("citus", |facts| facts.citus = Some(vec![refusal])), Danger);
    }

    #[test]
    fn poolers_must_support_transactions_and_prepared_statements() {
        assert_eq!(severity("pooler", |facts| facts.pooling = Pooling::ByTransaction), Ok);
        let by_statement = Pooling::ByStatement("08P01".to_owned());
        assert_eq!(severity("pooler", |facts| facts.pooling = by_statement), Danger);
        let without = Pooling::WithoutPreparedStatements("26000".to_owned());
        assert_eq!(severity("pooler", |facts| facts.pooling = without), Danger);
    }

    #[test]
    fn the_tightest_limit_of_connections_counts() {
        let role = |used| ConnectionLimit { whose: "role app".to_owned(), limit: 20, used };
        for (used, expected) in [(10, Ok), (11, Warning), (17, Warning), (18, Danger), (30, Danger)] {
            assert_eq!(
                severity("connections", |facts| facts.connection_limits.push(role(used))),
                expected,
                "{used}"
            );
        }
    }

    #[test]
    fn schema_versions_are_compared() {
        for (have, expected) in
            [(Some(0), Danger), (Some(2), Danger), (Some(3), Ok), (Some(4), Ok), (None, Warning)]
        {
            let schema = have.map(|have| SchemaVersion { have, need: 3, oldest_program: 3 });
            assert_eq!(severity("schema", |facts| facts.schema = schema), expected, "{have:?}");
        }
    }
}
