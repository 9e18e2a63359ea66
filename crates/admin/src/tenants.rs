//! The `tenants` command.

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::amounts::number;
use crate::error::CliError;
use crate::utc::span;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::tenants::{self, TenantBacklog};

pub(crate) const EMPTY: &str = "no tenant has unfinished work, apart from timers";

/// List the tenants with unfinished work, longest wait first
///
/// `jobs`, `timers` and `dlq` list and cancel one tenant's work with --tenant.
#[derive(Debug, Args)]
pub(super) struct Tenants {
    /// Only this consumer
    consumer: Option<String>,
    #[command(flatten)]
    listing: output::Listing,
}

impl database::Command for Tenants {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        if let Some(consumer) = &self.consumer {
            consumers::get(pool, consumer).await?;
        }
        let found = tenants::longest_waiting(pool, self.consumer.as_deref(), self.listing.to_fetch()).await?;
        let document = |backlog: &TenantBacklog| {
            json!({
                "tenant": key_names::name(&backlog.tenant),
                "consumer": backlog.consumer,
                "waited_seconds": backlog.waited_seconds,
                "waiting": backlog.waiting,
                "running": backlog.running,
                "retrying": backlog.retrying,
                "parked": backlog.parked,
            })
        };
        let cells = |backlog: &TenantBacklog| {
            let TenantBacklog { consumer, tenant, waiting, running, retrying, parked, waited_seconds } =
                backlog;
            let waited = waited_seconds.map_or_else(|| "-".to_owned(), span);
            [
                key_names::name(tenant),
                consumer.clone(),
                waited,
                number(waiting),
                number(running),
                number(retrying),
                number(parked),
            ]
        };
        let columns = ["tenant", "consumer", "longest wait", "waiting", "running", "retrying", "parked"];
        self.listing.print(&found, document, columns, cells, EMPTY)
    }
}
