//! Calls a `Source` directly, as the worker would.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use handstamp::source::{Delivery, Demand, Settle, SourceError};
use handstamp::{Message, Source};
use handstamp_brokers::{Queue, variable};

pub const WAIT: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(40);

pub fn demand() -> Demand {
    Demand::new("test")
}

/// Returns messages whose payloads are these numbers.
pub fn numbered(numbers: Range<u32>) -> Vec<Message> {
    numbers.map(|number| Message::builder().payload(number.to_string()).build()).collect()
}

pub fn numbers<R>(deliveries: &[Delivery<R>]) -> Vec<u32> {
    let number = |delivery: &Delivery<R>| str::from_utf8(delivery.message.payload()?).ok()?.parse().ok();
    deliveries.iter().map(|delivery| number(delivery).expect("the payload is a number")).collect()
}

/// Formats headers as `name=value name=value`.
pub fn headers(message: &Message) -> String {
    let format = |(name, value): (&[u8], Option<&[u8]>)| {
        format!("{}={}", name.escape_ascii(), value.unwrap_or(b"null").escape_ascii())
    };
    message.headers().iter().map(format).collect::<Vec<_>>().join(" ")
}

pub async fn opened<Q: Queue>(queue: &Q) -> Result<Q::Source> {
    let source = queue.source()?;
    source.open(&demand()).await?;
    Ok(source)
}

/// Waits for a condition that has no steps. For a count, use [`reaches`].
pub async fn eventually(mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    reaches(true, async || holds().await).await
}

/// Polls until the value is at least `target`. Fails after [`PATIENCE`] without a new maximum.
pub async fn reaches<N: Copy + Ord + std::fmt::Display>(
    target: N,
    mut probe: impl AsyncFnMut() -> Result<N>,
) -> Result<()> {
    let (mut highest, mut progressed) = (None, Instant::now());
    loop {
        let found = tokio::time::timeout(PATIENCE, Box::pin(probe())).await.context("the probe hangs")??;
        if found >= target {
            return Ok(());
        }
        if Some(found) > highest {
            (highest, progressed) = (Some(found), Instant::now());
        }
        ensure!(progressed.elapsed() < PATIENCE, "no progress for {PATIENCE:?}: {found}, not {target}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn take<S: Source>(source: &S, count: usize) -> Result<Vec<Delivery<S::Receipt>>> {
    let mut taken = Vec::new();
    reaches(count, async || {
        taken.extend(source.receive(count - taken.len(), WAIT).await?);
        Ok(taken.len())
    })
    .await?;
    assert_eq!(taken.len(), count);
    Ok(taken)
}

/// Returns the results with consecutive repeats removed, such as `Done Expired`.
pub async fn settle<S: Source>(source: &S, deliveries: &[Delivery<S::Receipt>], how: Settle) -> String {
    let receipts: Vec<_> = deliveries.iter().map(|delivery| &delivery.receipt).collect();
    let mut results: Vec<_> =
        source.settle(&receipts, how).await.iter().map(|result| format!("{result:?}")).collect();
    assert_eq!(results.len(), receipts.len());
    results.dedup();
    results.join(" ")
}

/// Checks that `open` fails with this remedy, and that nothing shows the secret "canary".
pub async fn refuses(source: impl Source + std::fmt::Debug, demand: &Demand, remedy: &str) -> Result<()> {
    let result = source.open(demand).await;
    let Err(SourceError::Misconfigured(error)) = result else { bail!("expected `{remedy}`, got {result:?}") };
    let shown = format!("{error} {source:?} {}", source.name());
    ensure!(error.contains(remedy) && !shown.contains("canary"), shown);
    Ok(())
}

pub fn from_latest() -> Demand {
    let mut demand = demand();
    demand.starts_at_latest = true;
    demand
}

pub fn pem(file: &str) -> Result<String> {
    Ok(std::fs::read_to_string(format!("{}/{file}", variable("BROKER_TLS_DIR")?))?)
}
