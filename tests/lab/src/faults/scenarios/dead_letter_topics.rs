use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::broker::answers;
use crate::faults::oracle::{Copies, DeadLetter};
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F21",
    what: "missing, undersized and unavailable dead-letter topics",
    quotas: &[
        Quota::new(Fault::MissingLetterTopics, 2, 20),
        Quota::new(Fault::SmallLetterTopics, 2, 20),
        Quota::new(Fault::BrokerRestarts, 2, 20),
    ],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const TESTBEDS: usize = 2;
/// Parked records per thousand.
const POISON: u64 = 60;
/// How many records must be parked, and applied, while copies are refused.
const LETTERS: usize = 5;
const APPLIED: u64 = 20;
const SIZE: &str = "max.message.bytes";
/// A size limit that no copy fits.
const TOO_SMALL: &str = "64";
const LARGE_ENOUGH: &str = "1048588";

/// Each round has its own testbeds, because a topic can be missing only once.
async fn run(trial: Arc<Trial>) -> Result<()> {
    while SCENARIO.quotas.iter().any(|ask| trial.wants(ask.fault)) {
        let testbeds = try_join_all(
            (0..TESTBEDS)
                .map(|_| trial.testbed(Setup::default().rate(100).copying(POISON).surviving_broker_kills())),
        );
        let testbeds = testbeds.await?;
        let crews: Vec<Vec<WorkerProcess>> = testbeds.iter().map(spawn_worker).collect();
        let lanes = testbeds.iter().zip(&crews).map(|(testbed, crew)| refuse_copies(&trial, testbed, crew));
        try_join_all(lanes).await?;
        for _ in 0..2 {
            restart_the_broker(&trial, &testbeds).await?;
        }
        try_join_all(testbeds.into_iter().zip(crews).map(|(testbed, crew)| trial.close(testbed, crew)))
            .await?;
    }
    Ok(())
}

fn spawn_worker(testbed: &Testbed) -> Vec<WorkerProcess> {
    ["0", "1"].map(|name| testbed.spawn_worker(&WorkerSpec::fixed(name))).into()
}

async fn refuse_copies(trial: &Trial, testbed: &Testbed, crew: &[WorkerProcess]) -> Result<()> {
    let copies = testbed.copies.as_ref().context("the stage does not copy dead letters")?;
    trial.injected(Fault::MissingLetterTopics);
    let held = blocked(testbed, copies).await?;
    until_logged(crew, "does not exist: create it").await?;
    // Fails if the topic already exists.
    copies.topic().make(1).await;
    until_copied(copies, &held).await?;
    trial.observed(Fault::MissingLetterTopics);

    trial.injected(Fault::SmallLetterTopics);
    copies.topic().configure(SIZE, TOO_SMALL).await;
    until_logged(crew, "raise its max.message.bytes").await?;
    let held = blocked(testbed, copies).await?;
    copies.topic().configure(SIZE, LARGE_ENOUGH).await;
    until_copied(copies, &held).await?;
    trial.observed(Fault::SmallLetterTopics);
    Ok(())
}

/// Waits until a member logs these words, which shows that it tried to copy.
async fn until_logged(crew: &[WorkerProcess], words: &str) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !crew.iter().any(|member| member.has_logged(words)) {
        ensure!(Instant::now() < deadline, "no copy was refused: no worker logged \"{words}\"");
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Waits for more dead letters and applied records, which shows that copying blocks neither. Returns all dead letters.
async fn blocked(testbed: &Testbed, copies: &Copies) -> Result<BTreeSet<DeadLetter>> {
    let before = letters(testbed, copies).await?.len();
    ensure!(testbed.journal.until_applied(APPLIED).await, "nothing is applied while copies are refused");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let letters = letters(testbed, copies).await?;
        if letters.len() >= before + LETTERS {
            return Ok(letters);
        }
        ensure!(Instant::now() < deadline, "nothing is parked while copies are refused");
        sleep(Duration::from_millis(50)).await;
    }
}

async fn restart_the_broker(trial: &Trial, testbeds: &[Testbed]) -> Result<()> {
    let kafka = &trial.servers.kafka;
    trial.injected(Fault::BrokerRestarts);
    kafka.kill().await;
    let silent = !answers(kafka.brokers()).await;
    kafka.start().await;
    for testbed in testbeds {
        let copies = testbed.copies.as_ref().context("the stage does not copy dead letters")?;
        let held = blocked(testbed, copies).await?;
        until_copied(copies, &held).await?;
    }
    if silent {
        trial.observed(Fault::BrokerRestarts);
    }
    Ok(())
}

async fn letters(testbed: &Testbed, copies: &Copies) -> Result<BTreeSet<DeadLetter>> {
    Ok(copies.letters(&mut testbed.connect().await?).await?)
}

async fn until_copied(copies: &Copies, letters: &BTreeSet<DeadLetter>) -> Result<()> {
    copies.until_all(letters).await.map_err(anyhow::Error::msg)
}
