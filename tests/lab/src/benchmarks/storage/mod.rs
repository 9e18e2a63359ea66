//! Measures storage per key in a conventional table and in handstamp's inbox, and claim time as the inbox grows.

mod claims;
mod ids;
mod report;
mod tables;

use anyhow::{Result, ensure};
use clap::Args;

use self::claims::ClaimCost;
use self::ids::Ids;
use self::report::Report;
use super::output::{Output, Progress};
use crate::services;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The number of keys in each table.
    #[arg(long, default_value_t = 1_000_000)]
    rows: u64,
    /// The inbox's row count for the first claim measurement.
    #[arg(long, default_value_t = 100_000)]
    small: u64,
    /// The row count for the second measurement. 100 million rows take 10 GB per key type.
    #[arg(long, default_value_t = 1_000_000)]
    large: u64,
    #[command(flatten)]
    output: Output,
}

/// Fills one table after the other.
pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    ensure!(arguments.small < arguments.large, "--small must be less than --large");
    services::require()?;
    let progress = Progress::default();
    let sizes = [arguments.small, arguments.large];
    let claimed = [Ids::UuidV4, Ids::UuidV7];
    let length = arguments.rows * 2 * Ids::ALL.len() as u64 + sizes[1] * claimed.len() as u64;
    let line = progress.line("storage", length);
    let mut report = Report::of(arguments.rows);
    for ids in Ids::ALL {
        line.set_message(ids.name());
        report.plain.push(tables::plain(ids, arguments.rows, &line).await?);
        report.handstamp.push(tables::handstamp(ids, arguments.rows, &line).await?);
    }
    for ids in claimed {
        line.set_message(format!("claims, {}", ids.name()));
        report.claims.push(ClaimCost::measure(ids, sizes, &line).await?);
    }
    line.finish_and_clear();
    arguments.output.draw("storage", &report.chart())?;
    arguments.output.print(&[report.json()], &report)?;
    Ok(Vec::new())
}
