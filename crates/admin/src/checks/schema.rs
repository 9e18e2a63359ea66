use super::Finding;
use handstamp_inbox::migrate::optional_step;
use handstamp_inbox::server::server_info::{PostgresInfo, SchemaVersion};

/// Checks that the schema version is compatible with this release.
pub(super) fn evaluate(schema: SchemaVersion) -> Finding {
    const CHECK: &str = "schema";
    let SchemaVersion { have, need } = schema;
    match have {
        None => Finding::warning(
            CHECK,
            "inbox tables of an unknown version",
            "the role cannot read the migrations table",
            "Grant the missing privileges and run `handstamp doctor` again",
        ),
        Some(0) => Finding::danger(
            CHECK,
            "no inbox tables, or an empty migrations table",
            "workers will not start",
            "Run `handstamp migrate` with a role that may create tables. If they exist, it prints how to restore their version",
        ),
        Some(have) if have < need => Finding::danger(
            CHECK,
            format!("inbox tables of version {have}"),
            format!("workers of this release require version {need} and will not start"),
            "Run `handstamp migrate` with a role that may create tables",
        ),
        Some(have) if have > need => Finding::ok(
            CHECK,
            format!("inbox tables of version {have}"),
            format!("compatible with this release, which requires version {need}"),
        ),
        Some(have) => Finding::ok(CHECK, format!("inbox tables of version {have}"), "up to date"),
    }
}

/// Reports a step that a migration skipped, once no migration is pending.
pub(super) fn pending_step(facts: &PostgresInfo) -> Option<Finding> {
    (facts.has_pending_step && facts.schema.have >= Some(facts.schema.need)).then(|| {
        let meaning = "submitting a job is slower, and renaming a consumer waits for open submissions";
        Finding::warning("optional_step", optional_step::SUBJECT, meaning, optional_step::REMEDY)
    })
}
