use clap::Args;
use serde_json::json;
use sqlx::Pool;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::brokers::Brokers;
use super::database;
use super::error::CliError;
use super::output::{self, OutputFormat};
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox;
use handstamp_inbox::timers;
use handstamp_inbox::transaction::SharedConnection;
use handstamp_kafka::check_login;
use handstamp_ops::health::Health;
use handstamp_ops::outbox::OutboxRelay;
use handstamp_ops::signal::{CLOSING_TIME, termination_signal};
use handstamp_ops::tasks::poller::{KnownWork, Poller};
use handstamp_ops::tasks::timers::TimerTask;

/// Publish outbox events to Kafka until Ctrl-C or SIGTERM
///
/// Workers relay their own events. Use this for handlers that run without a worker, or to take load off workers.
/// Events for other destinations need a worker with `publish_to`.
/// Several relays can run concurrently. Set `HANDSTAMP_KAFKA_PARTITIONER` to the partitioner that your workers use.
#[derive(Debug, Args)]
pub(super) struct Relay {
    #[command(flatten)]
    brokers: Brokers,
    /// Publish the pending events and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for Relay {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let kafka = self.brokers.required()?;
        let relay = OutboxRelay::to_kafka(pool, kafka.brokers(), handstamp_kafka::Sender::new(&kafka));
        let mut depths = if self.once {
            while !timers::fire(pool, 0).await?.is_empty() {}
            relay.drain().await.map_err(CliError::failed)?;
            outbox::depths(pool).await?
        } else {
            crate::logs::install();
            check_login(&kafka).map_err(CliError::failed)?;
            eprintln!("relaying to {}", kafka.summary());
            let (stop, stopping) = watch::channel(false);
            let known = KnownWork::default();
            let poller = Poller::new(
                &SharedConnection::new(pool),
                &known,
                Vec::new(),
                true,
                None,
                std::time::Duration::MAX,
            );
            let mut others = JoinSet::new();
            others.spawn(handstamp_ops::tasks::run(poller, stopping.clone()));
            others.spawn(handstamp_ops::tasks::run(
                TimerTask::new(pool, &known, &Health::default()),
                stopping.clone(),
            ));
            let mut relay = tokio::spawn(handstamp_ops::tasks::run(relay.woken_by(&known), stopping));
            tokio::select! {
                signal = termination_signal() => signal.map_err(|error| CliError::failed(error.to_string()))?,
                Some(Err(panic)) = others.join_next() => return Err(CliError::failed(panic.to_string())),
                ended = &mut relay => return ended.map_err(|panic| CliError::failed(panic.to_string())),
            }
            stop.send_replace(true);
            let stopped = async {
                relay.await.map_err(|panic| CliError::failed(panic.to_string()))?;
                Ok::<_, CliError>(outbox::depths(pool).await?)
            };
            let silent = "the database or Kafka did not answer in time; the next relay sends what is left";
            timeout(CLOSING_TIME, stopped).await.map_err(|_| CliError::failed(silent))??
        };
        let left = depths.remove(outbox::KAFKA).unwrap_or_default().events;
        for (destination, depth) in depths {
            eprintln!("{} event(s) for {destination:?} wait for a worker with that sink", depth.events);
        }
        if self.format.json {
            output::json(&json!({ "waiting": left }))?;
        }
        if left == 0 {
            return Ok(());
        }
        Err(CliError::failed(format!(
            "{left} event(s) are left in the outbox: they are new, Kafka refused them, or Kafka is \
             unreachable; `handstamp outbox list --refused` shows each refusal"
        )))
    }
}
