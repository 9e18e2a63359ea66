//! An outage of a service that the handler calls.

use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::Signal;
use tokio::time::sleep;

use crate::faults::soak::inject::Injector;
use crate::faults::testbed::Testbed;
use crate::faults::worker::Dependency;

/// A restart discards whatever the worker knew about the outage only in memory.
pub async fn inject(
    testbed: &Testbed,
    injector: &Injector<'_>,
    duration: Duration,
    restart: bool,
) -> Result<()> {
    let mut connection = testbed.connect().await?;
    Dependency::set_up(&mut connection, false).await?;
    let outage = async {
        sleep(duration).await;
        Dependency::set_up(&mut connection, true).await?;
        anyhow::Ok(())
    };
    let restarted = async {
        sleep(duration / 2).await;
        if restart { injector.restart(testbed, 0, Signal::Terminate, Duration::ZERO).await } else { Ok(()) }
    };
    tokio::try_join!(outage, restarted)?;
    ensure!(
        Dependency::has_refused(&mut connection).await?,
        "no handler called the dependency in its outage"
    );
    Ok(())
}
