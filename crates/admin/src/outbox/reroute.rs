use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::database;
use crate::error::CliError;
use crate::output::OutputFormat;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox::{KAFKA, route};

/// Send the outbox's events with another partitioner, or to another Kafka cluster
///
/// This includes every service's waiting events and timers. Relays with other settings stop sending, and events that their
/// workers write afterwards wait until you repeat the command. A message key's new events can overtake those that consumers have not read yet.
#[derive(Debug, Args)]
pub(crate) struct Reroute {
    /// The new route, as the refused relay prints it
    #[arg(value_name = "PARTITIONER@CLUSTER", value_parser = parse)]
    route: String,
    /// Take only the waiting events and timers that name this cluster or these bootstrap servers
    #[arg(long, value_name = "CLUSTER")]
    from: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
}

fn parse(route: &str) -> Result<String, &'static str> {
    match route.split_once('@') {
        Some(("consistent" | "murmur2" | "fnv1a" | "random", _)) => Ok(route.trim_end().to_owned()),
        _ => Err("expected `consistent`, `murmur2`, `fnv1a` or `random`, then `@` and the cluster id"),
    }
}

impl database::Command for Reroute {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let previous = route::change(pool, KAFKA, &self.route).await?;
        route::adopt(pool, &self.route, self.from.as_deref()).await?;
        let text =
            format!("the outbox's route is now {}; it was {}", Escaped(&self.route), Escaped(&previous));
        self.format.print(text, &json!({ "route": self.route, "previous": previous }))
    }
}
