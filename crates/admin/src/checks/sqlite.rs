use super::{Finding, schema};
use handstamp_inbox::server::server_info::SqliteInfo;

/// `PRAGMA synchronous`: 2 is FULL.
const FULL: i64 = 2;

pub(super) fn evaluate(facts: &SqliteInfo) -> Vec<Finding> {
    vec![schema::evaluate(Some(facts.schema)), read_only(facts), journal_mode(facts), synchronous(facts)]
}

fn read_only(facts: &SqliteInfo) -> Finding {
    const CHECK: &str = "read_only";
    match &facts.read_only {
        None => Finding::ok(CHECK, "the database file is writable", "workers can apply messages"),
        Some(reason) => Finding::danger(
            CHECK,
            format!("the file cannot be written ({reason})"),
            "workers cannot apply messages",
            "Give this user write access to the file and its directory (`chmod u+w`), or move the file to \
             a writable file system",
        ),
    }
}

fn journal_mode(facts: &SqliteInfo) -> Finding {
    const CHECK: &str = "journal_mode";
    let subject = format!("journal_mode = {}", facts.journal_mode);
    match facts.journal_mode.as_str() {
        "wal" => Finding::ok(CHECK, subject, "commits survive a crash, and readers are not blocked"),
        "off" | "memory" => Finding::danger(
            CHECK,
            subject,
            "a crash during a transaction can corrupt the database or leave partial writes",
            "Run `PRAGMA journal_mode = WAL` once, and remove `journal_mode` from the connection options",
        ),
        _ => Finding::warning(
            CHECK,
            subject,
            "readers and the writer block each other, which can cause `database is locked` errors",
            "Run `PRAGMA journal_mode = WAL` once; `handstamp migrate` does this when it creates the \
             tables",
        ),
    }
}

/// Checks `PRAGMA synchronous`. The setting is per connection, so this sees the default and not a service's override.
fn synchronous(facts: &SqliteInfo) -> Finding {
    const CHECK: &str = "synchronous";
    let name = match facts.synchronous {
        0 => "OFF",
        1 => "NORMAL",
        2 => "FULL",
        _ => "EXTRA",
    };
    let subject = format!("synchronous = {name}");
    if facts.synchronous >= FULL {
        return Finding::ok(
            CHECK,
            subject,
            "commits are flushed to disk, unless your service's pool overrides this setting",
        );
    }
    Finding::danger(
        CHECK,
        subject,
        "a host crash can lose committed transactions",
        "Remove `synchronous` from the connection options; the default is FULL",
    )
}

#[cfg(test)]
mod tests {
    use super::super::Severity::{self, Danger, Ok, Warning};
    use super::*;
    use handstamp_inbox::migrate::SchemaVersion;

    fn severity(check: &str, change: impl FnOnce(&mut SqliteInfo)) -> Severity {
        let mut facts = SqliteInfo {
            journal_mode: "wal".to_owned(),
            synchronous: FULL,
            read_only: None,
            schema: SchemaVersion { have: 3, need: 3, oldest_program: 0 },
        };
        change(&mut facts);
        evaluate(&facts).into_iter().find(|finding| finding.check == check).expect("it is checked").severity
    }

    #[test]
    fn journal_modes_are_rated_by_crash_safety() {
        for (mode, expected) in
            [("wal", Ok), ("delete", Warning), ("truncate", Warning), ("memory", Danger), ("off", Danger)]
        {
            assert_eq!(
                severity("journal_mode", |facts| facts.journal_mode = mode.to_owned()),
                expected,
                "{mode}"
            );
        }
    }

    /// Tested here because no URL that the CLI accepts can set a level below FULL.
    #[test]
    fn synchronous_below_full_is_a_danger() {
        for (level, expected) in [(0, Danger), (1, Danger), (2, Ok), (3, Ok)] {
            assert_eq!(severity("synchronous", |facts| facts.synchronous = level), expected, "{level}");
        }
    }
}
