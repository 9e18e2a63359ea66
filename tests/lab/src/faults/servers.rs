use std::path::PathBuf;

use handstamp_tests::{PrivateKafka, PrivatePostgres};

use super::Arguments;
use super::testbed::Endpoints;
use super::worker::Broken;

/// The private servers of a run.
#[derive(Debug)]
pub struct Servers {
    pub postgres: PrivatePostgres,
    pub kafka: PrivateKafka,
    /// The directory for worker logs, by scenario.
    pub logs: PathBuf,
    /// Whether to keep the logs of scenarios that pass.
    pub keep_logs: bool,
    pub seed: u64,
    /// Replaces the real workers with ones that violate the guarantee.
    pub broken: Option<Broken>,
}

impl Servers {
    pub async fn open(arguments: &Arguments, logs: PathBuf) -> Self {
        let (postgres, kafka) = tokio::join!(PrivatePostgres::launch(), PrivateKafka::launch());
        let Arguments { keep_logs, seed, broken, .. } = *arguments;
        Self { postgres, kafka, logs, keep_logs, seed, broken }
    }

    pub fn endpoints(&self) -> Endpoints<'_> {
        Endpoints { postgres: self.postgres.url(), brokers: self.kafka.brokers(), broken: self.broken }
    }

    /// Restores both servers after a scenario that ended in the middle of a fault.
    pub async fn repair(&self) {
        self.postgres.resume().await;
        self.kafka.resume().await;
        tokio::join!(self.postgres.start(), self.kafka.start());
    }
}
