//! The chain from Kafka through a handler and the outbox to Kafka, against a hand-written inbox and outbox.

pub mod trial;
pub mod variant;

use anyhow::{Context as _, Result};
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use serde::Serialize;

use self::variant::{VARIANTS, Variant};
use super::feed::Feed;
use super::output::{Output, Table};
use super::statistics::median;
use crate::services;

const MAX_MB: f64 = 150.0;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The backlog. Variants with round trips for each message get a quarter of it, or a tenth if remote.
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u64).range(100..=1_000_000))]
    messages: u64,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Run only these variants.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(VARIANTS.map(|variant| variant.name)))]
    only: Vec<String>,
    /// Delay each request to the database by 1 ms.
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    output: Output,
}

/// One variant's results.
#[derive(Default, Serialize)]
struct Results {
    variant: &'static str,
    /// Each round's messages per second.
    rates: Vec<f64>,
    baseline: Option<&'static str>,
    /// The median rate against the baseline's, if that ran.
    ratio: Option<f64>,
    peak_mb: f64,
}

impl Results {
    fn rate(&self) -> f64 {
        median(self.rates.iter().copied())
    }
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let Arguments { only, .. } = arguments;
    let mut variants = VARIANTS.to_vec();
    variants.retain(|variant| only.is_empty() || only.iter().any(|name| name == variant.name));
    let mut all = backlogs(&variants, arguments).await?;
    let rates: Vec<_> = all.iter().map(|results| (results.variant, results.rate())).collect();
    let mut failures = Vec::new();
    for (&variant, results) in variants.iter().zip(&mut all) {
        let baseline = rates.iter().find(|(name, _)| Some(*name) == variant.baseline);
        results.ratio = baseline.map(|(_, rate)| results.rate() / rate);
        if variant.consumer.handling().is_some() && results.peak_mb > MAX_MB {
            failures.push(format!("{} used {:.0} MB, more than {MAX_MB}", variant.name, results.peak_mb));
        }
    }
    arguments.output.print(&all, &table(&all)).map(|()| failures)
}

async fn backlogs(variants: &[Variant], arguments: &Arguments) -> Result<Vec<Results>> {
    let Arguments { messages, rounds, remote, .. } = *arguments;
    let (mut whole, mut part) = (Feed::open().await, Feed::open().await);
    let mut all: Vec<_> = variants
        .iter()
        .map(|variant| Results { variant: variant.name, baseline: variant.baseline, ..Results::default() })
        .collect();
    for round in 1..=rounds {
        for (&variant, results) in variants.iter().zip(&mut all) {
            let (feed, size) = match (variant.is_slow(), remote) {
                (false, _) => (&mut whole, messages),
                (true, false) => (&mut part, messages / 4),
                (true, true) => (&mut part, messages / 10),
            };
            if feed.produced() == 0 {
                feed.produce(size).await?;
            }
            let backlog = Box::pin(trial::backlog(variant, remote, feed)).await.context(variant.name)?;
            eprintln!("round {round}: {}, {:.0} messages/s", variant.name, backlog.messages_per_second);
            results.rates.push(backlog.messages_per_second);
            results.peak_mb = results.peak_mb.max(backlog.peak_mb);
        }
    }
    whole.close().await;
    part.close().await;
    Ok(all)
}

fn table(all: &[Results]) -> Table {
    let mut table = Table::with_head(["variant", "messages/s", "ratio", "peak MB"]);
    for results in all {
        let ratio = results.ratio.zip(results.baseline);
        table.add([
            results.variant.to_owned(),
            format!("{:.0}", results.rate()),
            ratio.map_or_else(String::new, |(ratio, baseline)| format!("{ratio:.2} of {baseline}")),
            format!("{:.0}", results.peak_mb),
        ]);
    }
    table
}
