//! A message that crashes the process in one handler, while another handler is still working on it.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use crate::faults::ledger::{Event, Fate};
use crate::faults::oracle::DatabaseState;
use crate::faults::soak::inject::Injector;
use crate::faults::testbed::Testbed;
use crate::faults::worker::HandlerFault;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Twice as many as it usually takes to park the message.
const MAX_CRASHES: u32 = 12;
/// At least two minutes without a crash.
const MAX_POLLS: u32 = 240;

/// Restarts the workers, as a supervisor would, until the first handler's message is parked as `crashed`.
pub async fn inject(testbed: &Testbed, injector: &Injector<'_>) -> Result<()> {
    let mut connection = testbed.connect().await?;
    let event = Event { fate: Fate::Parked(HandlerFault::Crashes), ..Event::valid(0) };
    let (_, offset) = testbed.write(event, 0).await;
    let (mut crashes, mut polls) = (0, 0);
    while !DatabaseState::read(&mut connection).await?.crashed.contains(&(0, offset)) {
        let restarted = injector.restart_crashed(testbed).await?;
        (crashes, polls) = (crashes + restarted, if restarted > 0 { 0 } else { polls + 1 });
        ensure!(
            crashes <= MAX_CRASHES && polls < MAX_POLLS,
            "the crashing message is not parked after {crashes} crashes"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
