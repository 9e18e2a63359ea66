#[cfg(feature = "kafka")]
mod kafka;

use std::time::UNIX_EPOCH;

use clap::Args;
use serde_json::{Value, json};
use sqlx::Pool;

use super::brokers::Brokers;
use super::error::CliError;
use super::{database, output};
use crate::checks::{self, Finding, Severity};
use crate::status::SystemStatus;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::id_sequences;
use handstamp_inbox::server::server_info::server_info;

/// Check the database, and Kafka with --brokers, for unsafe settings and current incidents
///
/// Connect as your service's role, because privileges, policies and settings are checked for the current
/// role. Exits with 1 if a check reports `danger` or the database is unreachable, and with 0 otherwise.
#[derive(Debug, Args)]
pub(super) struct Doctor {
    /// Check only this topic or queue; can be repeated
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    #[command(flatten)]
    brokers: Brokers,
    /// Also show checks that passed
    #[arg(long)]
    all: bool,
    /// Print every check as JSON
    #[arg(long)]
    json: bool,
}

impl database::Command for Doctor {
    // Missing tables are reported as a finding.
    const NEEDS_TABLES: bool = false;

    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let mut findings = checks::database(&server_info(pool).await?);
        // A pooler that mixes up prepared statements answers with another query's rows.
        let has_tables = !findings.iter().any(|finding| {
            matches!(
                (finding.check, finding.severity),
                ("schema", Severity::Warning) | ("schema" | "pooler", Severity::Danger)
            )
        });
        let mut topics = self.topic.clone();
        if has_tables {
            let status = SystemStatus::load(pool).await;
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
            findings.extend(checks::incidents(&status, &self.topic, now));
            findings.extend(checks::sequences::evaluate(
                id_sequences::lagging(pool).await,
                &id_sequences::repair_statement::<DB>(),
            ));
            // Queues are not looked up in Kafka.
            topics.retain(|name| {
                status.reports().flat_map(|report| &report.queues).all(|queue| queue.source != *name)
            });
        }
        let only_queues = topics.is_empty() && !self.topic.is_empty();
        if let Some(kafka) = self.brokers.kafka()?.filter(|_| !only_queues) {
            #[cfg(not(feature = "kafka"))]
            match kafka {}
            #[cfg(feature = "kafka")]
            findings.extend(match kafka::collect_facts(pool, &kafka, &topics, has_tables).await {
                Ok(facts) => checks::kafka::evaluate(&facts),
                Err(error) => vec![checks::kafka::lookup_failed("Kafka", &error)],
            });
            // The brokers may come from a flag or a file instead of that variable.
            #[cfg(feature = "kafka")]
            for remedy in findings.iter_mut().filter_map(|finding| finding.remedy.as_mut()) {
                *remedy = remedy
                    .replace(r#""$KAFKA_BROKERS""#, &handstamp_inbox::consumers::in_shell(kafka.brokers()));
            }
        }
        // Sort by descending severity, keeping the order of the checks within each level.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        if self.json {
            output::json(&findings.iter().map(document).collect::<Vec<_>>())?;
        } else {
            output::raw(report(&findings, self.all))?;
        }
        match count(&findings, Severity::Danger) {
            0 => Ok(()),
            1 => Err(CliError::failed("1 check failed; see the finding marked `danger`")),
            dangers => {
                Err(CliError::failed(format!("{dangers} checks failed; see the findings marked `danger`")))
            }
        }
    }
}

fn report(findings: &[Finding], all: bool) -> String {
    let mut lines = Vec::new();
    for Finding { severity, subject, meaning, remedy, .. } in findings {
        let (subject, meaning) = (Escaped(subject), Escaped(meaning));
        if *severity == Severity::Ok {
            if all {
                lines.push(format!("{}  {subject}: {meaning}", colour_severity(*severity)));
            }
            continue;
        }
        lines.push(format!("{}  {subject}", colour_severity(*severity)));
        lines.push(format!("         Impact: {meaning}."));
        lines.extend(remedy.iter().map(|remedy| format!("         Fix: {}.", Escaped(remedy))));
    }
    let [dangers, warnings, passed] =
        [Severity::Danger, Severity::Warning, Severity::Ok].map(|severity| count(findings, severity));
    let hint = if all { "" } else { " (--all shows them)" };
    lines.push(format!("checks: {dangers} failed, {warnings} with warnings, {passed} passed{hint}"));
    lines.join("\n")
}

/// Pads a severity to a fixed width, and colours it if colour is enabled.
fn colour_severity(severity: Severity) -> String {
    let word = format!("{severity:<7}");
    let colour = match severity {
        Severity::Ok => 32,
        Severity::Warning => 33,
        Severity::Danger => 31,
    };
    if output::is_coloured() { format!("\u{1b}[{colour}m{word}\u{1b}[0m") } else { word }
}

fn count(findings: &[Finding], severity: Severity) -> usize {
    findings.iter().filter(|finding| finding.severity == severity).count()
}

fn document(finding: &Finding) -> Value {
    let Finding { severity, check, subject, meaning, remedy, .. } = finding;
    json!({
        "severity": severity.as_str(),
        "check": check,
        "subject": subject,
        "meaning": meaning,
        "remedy": remedy,
    })
}
