use super::Finding;
use handstamp_inbox::migrate::{Mismatch, SchemaVersion};

/// Checks that this release can run on the tables.
pub(super) fn evaluate(schema: Option<SchemaVersion>) -> Finding {
    const CHECK: &str = "schema";
    let Some(schema @ SchemaVersion { have, need, oldest_program }) = schema else {
        return Finding::warning(
            CHECK,
            "inbox tables of an unknown version",
            "the role cannot read the migrations table",
            "Grant the missing privileges and run `handstamp doctor` again",
        );
    };
    let subject = format!("inbox tables of version {have}");
    match schema.mismatch() {
        Some(Mismatch::TablesTooOld) if have == 0 => Finding::danger(
            CHECK,
            "no inbox tables, or an empty migrations table",
            "workers will not start",
            "Run `handstamp migrate` with a role that may create tables. If they exist, it prints how to restore their version",
        ),
        Some(Mismatch::TablesTooOld) => Finding::danger(
            CHECK,
            subject,
            format!("workers of this release require version {need} and will not start"),
            "Run `handstamp migrate` with a role that may create tables",
        ),
        Some(Mismatch::ProgramTooOld) => Finding::danger(
            CHECK,
            subject,
            format!(
                "they are too new for this release, which has version {need}, so its workers will not start"
            ),
            format!(
                "Upgrade to a release whose schema version, in the changelog, is at least {oldest_program}"
            ),
        ),
        None if have > need => Finding::ok(
            CHECK,
            subject,
            format!("compatible with this release, which requires version {need}"),
        ),
        None => Finding::ok(CHECK, subject, "up to date"),
    }
}
