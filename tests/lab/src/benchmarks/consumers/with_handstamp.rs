use std::sync::Arc;

use anyhow::Result;
use shipped::{Handling, OnCall, ProcessedRecord, Work};

use super::Task;

/// handstamp, as it ships.
pub async fn run(task: Task, handling: Handling) -> Result<()> {
    let Task { source, pool, work, reporter, .. } = task;
    let reporter = Arc::new(reporter);
    let clock = Arc::clone(&reporter);
    // As for the other variants, the clock starts when the first message is ready to be written.
    let work = Work { on_call: OnCall::new(move || clock.begin()), ..work };
    let told = move |ProcessedRecord { partition, offset }| reporter.finish(partition, offset);
    shipped::run(handling, source, pool, work, told).await?;
    Ok(())
}
