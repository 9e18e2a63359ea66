use super::Finding;
use handstamp_inbox::server::server_info::{PostgresInfo, Setting};

/// The default handler `timeout`, in milliseconds.
const HANDLER_TIMEOUT_MS: i64 = 30_000;
/// Timeouts below this many milliseconds can make valid messages fail.
const SHORT_TIMEOUT_MS: i64 = 1_000;

/// Checks the settings of the server, the database and the role.
pub(super) fn evaluate(facts: &PostgresInfo) -> Vec<Finding> {
    facts.settings.iter().filter_map(|setting| evaluate_setting(facts, setting)).collect()
}

fn evaluate_setting(facts: &PostgresInfo, setting: &Setting) -> Option<Finding> {
    let on = setting.value == "on";
    let switch = |good: &'static str, wanted: bool, meaning: &str, ok_meaning: &str| {
        let (check, subject) = (check(setting)?, subject(setting));
        Some(if on == wanted {
            Finding::ok(check, subject, ok_meaning)
        } else {
            Finding::danger(check, subject, meaning, remedy(facts, setting, good))
        })
    };
    match setting.name.as_str() {
        "fsync" => switch(
            "on",
            true,
            "a host crash can lose committed transactions and corrupt the database",
            "commits are flushed to disk",
        ),
        "full_page_writes" => switch(
            "on",
            true,
            "a host crash can leave torn pages and corrupt the database",
            "crash recovery repairs torn pages",
        ),
        "zero_damaged_pages" => switch(
            "off",
            false,
            "damaged pages are read as empty, so event keys can be lost and their messages applied twice",
            "damaged pages raise an error",
        ),
        "synchronous_commit" => Some(synchronous_commit(facts, setting)),
        "default_transaction_isolation" => Some(isolation(setting)),
        "default_transaction_read_only" => Some(read_only(facts, setting)),
        "autovacuum" => Some(autovacuum(facts, setting)),
        _ => timeout(facts, setting),
    }
}

fn synchronous_commit(facts: &PostgresInfo, setting: &Setting) -> Finding {
    const CHECK: &str = "synchronous_commit";
    if ["on", "remote_apply"].contains(&setting.value.as_str()) {
        return Finding::ok(CHECK, subject(setting), "a COMMIT is durable when it is acknowledged");
    }
    Finding::warning(
        CHECK,
        subject(setting),
        "acknowledged commits can be lost. handstamp sets it to `on` for its own transactions, but not for \
         your service's other writes",
        remedy(facts, setting, "on"),
    )
}

fn isolation(setting: &Setting) -> Finding {
    let meaning = if setting.value.starts_with("read ") {
        "handlers use this level unless they set `isolation`"
    } else {
        "handlers use this level unless they set `isolation`; serialization failures are retried, and each \
         handler runs one transaction per partition at a time"
    };
    Finding::ok("default_transaction_isolation", subject(setting), meaning)
}

fn read_only(facts: &PostgresInfo, setting: &Setting) -> Finding {
    const CHECK: &str = "default_transaction_read_only";
    if setting.value == "off" {
        return Finding::ok(CHECK, subject(setting), "transactions may write");
    }
    Finding::warning(
        CHECK,
        subject(setting),
        "this role or database defaults to read-only, but handstamp overrides that with READ WRITE \
         transactions",
        format!(
            "Use another role or database in DATABASE_URL, or {}",
            uncapitalised(&remedy(facts, setting, "off"))
        ),
    )
}

fn autovacuum(facts: &PostgresInfo, setting: &Setting) -> Finding {
    const CHECK: &str = "autovacuum";
    if setting.value == "on" {
        return Finding::ok(CHECK, subject(setting), "dead rows are reclaimed");
    }
    Finding::warning(
        CHECK,
        subject(setting),
        "every transaction leaves a dead progress row, which bloats the table and slows down workers",
        remedy(facts, setting, "on"),
    )
}

/// Checks whether a server or role timeout can interrupt a handler before its own `timeout`.
fn timeout(facts: &PostgresInfo, setting: &Setting) -> Option<Finding> {
    let milliseconds: i64 = setting.value.parse().ok()?;
    let check = check(setting)?;
    let subject = if milliseconds == 0 {
        format!("{} = 0{}", setting.name, origin(setting))
    } else {
        format!("{} = {milliseconds} ms{}", setting.name, origin(setting))
    };
    // handstamp already limits lock waits to 5 s, so only a shorter `lock_timeout` matters.
    let (minimum, what) = match check {
        "statement_timeout" => {
            (HANDLER_TIMEOUT_MS, "slower statements are cancelled, which counts as a failed attempt")
        }
        "transaction_timeout" => (HANDLER_TIMEOUT_MS, "longer transactions lose their connection"),
        "idle_in_transaction_session_timeout" => {
            (HANDLER_TIMEOUT_MS, "a handler that idles for this long loses its connection")
        }
        "lock_timeout" => {
            (SHORT_TIMEOUT_MS, "a worker can time out waiting for a concurrent duplicate to commit")
        }
        _ => (SHORT_TIMEOUT_MS, "pooled connections close between messages and must be reopened"),
    };
    Some(if milliseconds == 0 || milliseconds >= minimum {
        Finding::ok(check, subject, "long enough for default handler settings")
    } else if milliseconds < SHORT_TIMEOUT_MS && check == "statement_timeout" {
        let meaning = format!("{what}, so valid messages can become dead letters");
        Finding::danger(check, subject, meaning, remedy(facts, setting, "0"))
    } else {
        let meaning = format!("{what}. The default handler `timeout` is 30 s");
        Finding::warning(check, subject, meaning, remedy(facts, setting, "0"))
    })
}

/// Returns the stable check name of a switch or timeout, or `None` for any other setting.
fn check(setting: &Setting) -> Option<&'static str> {
    const CHECKS: [&str; 8] = [
        "fsync",
        "full_page_writes",
        "zero_damaged_pages",
        "statement_timeout",
        "transaction_timeout",
        "idle_in_transaction_session_timeout",
        "idle_session_timeout",
        "lock_timeout",
    ];
    CHECKS.into_iter().find(|check| *check == setting.name)
}

fn subject(setting: &Setting) -> String {
    format!("{} = {}{}", setting.name, setting.value, origin(setting))
}

/// Describes where a setting was set. Returns an empty string for a default.
fn origin(setting: &Setting) -> String {
    match setting.source.as_str() {
        "default" => String::new(),
        source => format!(" (set by: {source})"),
    }
}

/// Returns instructions for correcting a setting at the level where it was set.
fn remedy(PostgresInfo { role, database, .. }: &PostgresInfo, setting: &Setting, good: &str) -> String {
    let name = &setting.name;
    let (role, database) = (quoted(role), quoted(database));
    match setting.source.as_str() {
        "user" => format!("Run `ALTER ROLE {role} RESET {name}` and reconnect"),
        "database" => format!("Run `ALTER DATABASE {database} RESET {name}` and reconnect"),
        "database user" => {
            format!("Run `ALTER ROLE {role} IN DATABASE {database} RESET {name}` and reconnect")
        }
        "client" | "environment variable" => {
            format!("Remove `{name}` from the connection options in DATABASE_URL or PGOPTIONS")
        }
        "command line" => format!("Start the server without `-c {name}=…`"),
        _ => format!("Run `ALTER SYSTEM SET {name} = '{good}'` and call `pg_reload_conf()`, as a superuser"),
    }
}

/// Quotes an SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn uncapitalised(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_lowercase().chain(chars).collect())
}

#[cfg(test)]
mod tests {
    use super::super::Severity::{self, Danger, Ok, Warning};
    use super::super::fixtures;
    use super::*;

    /// Returns the finding for one setting of an otherwise healthy database.
    fn finding_for(name: &str, value: &str, source: &str) -> (Severity, String, String) {
        let facts = fixtures::with(name, value, source);
        let found = evaluate(&facts).into_iter().find(|finding| finding.check == name);
        let found = found.unwrap_or_else(|| panic!("{name} is not checked"));
        (found.severity, found.subject, found.remedy.unwrap_or_default())
    }

    #[test]
    fn healthy_settings_pass() {
        let findings = evaluate(&fixtures::facts());
        assert_eq!(findings.len(), fixtures::facts().settings.len(), "every setting is checked");
        assert_eq!(findings.into_iter().find(|finding| finding.severity != Ok), None);
    }

    #[test]
    fn settings_without_crash_safety_are_a_danger() {
        for (name, value) in [("fsync", "off"), ("full_page_writes", "off"), ("zero_damaged_pages", "on")] {
            let (severity, subject, remedy) = finding_for(name, value, "configuration file");
            assert_eq!(severity, Danger, "{name}");
            assert!(subject.contains("configuration file"), "{subject}");
            assert!(remedy.contains(&format!("ALTER SYSTEM SET {name}")), "{remedy}");
        }
    }

    #[test]
    fn disabled_autovacuum_is_a_warning() {
        assert_eq!(finding_for("autovacuum", "off", "command line").0, Warning);
        assert_eq!(
            finding_for("autovacuum", "off", "command line").2,
            "Start the server without `-c autovacuum=…`"
        );
    }

    #[test]
    fn the_remedy_resets_a_setting_at_its_source() {
        for (source, remedy) in [
            ("user", r#"Run `ALTER ROLE "app" RESET synchronous_commit` and reconnect"#),
            ("database", r#"Run `ALTER DATABASE "shop" RESET synchronous_commit` and reconnect"#),
            (
                "database user",
                r#"Run `ALTER ROLE "app" IN DATABASE "shop" RESET synchronous_commit` and reconnect"#,
            ),
        ] {
            assert_eq!(finding_for("synchronous_commit", "off", source).2, remedy);
        }
    }

    #[test]
    fn timeouts_are_compared_with_the_handlers() {
        for (name, value, severity) in [
            ("statement_timeout", "0", Ok),
            ("statement_timeout", "30000", Ok),
            ("statement_timeout", "29999", Warning),
            ("statement_timeout", "999", Danger),
            ("transaction_timeout", "29999", Warning),
            ("idle_in_transaction_session_timeout", "100", Warning),
            ("lock_timeout", "999", Warning),
            ("lock_timeout", "1000", Ok),
            ("idle_session_timeout", "500", Warning),
        ] {
            assert_eq!(finding_for(name, value, "user").0, severity, "{name} = {value}");
        }
    }

    #[test]
    fn remote_apply_passes() {
        for value in ["off", "local", "remote_write"] {
            assert_eq!(finding_for("synchronous_commit", value, "user").0, Warning, "{value}");
        }
        assert_eq!(finding_for("synchronous_commit", "remote_apply", "user").0, Ok);
    }
}
