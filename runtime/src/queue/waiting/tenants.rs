//! What a feed does for tenants between its leases.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::WaitingFeed;
use crate::context::lock;
use crate::queue::feed::Binding;
use handstamp_flow::waiting::take_unassigned;
use handstamp_inbox::api::Store;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::rate_limits;
use handstamp_inbox::waiting::{WaitingRow, transitions};

const PRUNE_INTERVAL: Duration = Duration::from_mins(10);
/// The most tenants that one line of the log names.
const MAX_NAMED: usize = 10;

impl<DB: Store> WaitingFeed<DB> {
    /// Gives back the rows that were leased outside their tenants' turns, and returns the others.
    pub(super) async fn assign_tenants(&self, mut chains: Vec<Vec<WaitingRow>>) -> Vec<Vec<WaitingRow>> {
        let Binding { context, consumer, id, reporter, .. } = &self.binding;
        let mut unassigned = take_unassigned(&mut chains, |row| consumer.unassigned_tenant(row));
        if unassigned.is_empty() {
            return chains;
        }
        match transitions::assign_tenants(&context.pool, *id, &mut unassigned).await {
            Ok(()) => {
                for (row, _) in &unassigned {
                    self.dispatcher().assigned(row.as_leased());
                }
            }
            // They are due again when their leases end.
            Err(failure) => reporter.statement_failed(&failure),
        }
        chains
    }

    pub(super) async fn prune_permits(&self) {
        let Binding { context, consumer, id, reporter, .. } = &self.binding;
        if consumer.spec().options.per_tenant.rate_limit.is_some()
            && *lock(&self.next_prune) <= Instant::now()
        {
            *lock(&self.next_prune) = Instant::now() + PRUNE_INTERVAL;
            if let Err(failure) = rate_limits::prune(&context.pool, *id).await {
                reporter.statement_failed(&failure);
            }
        }
    }

    pub(super) fn log_slowed_tenants(&self) {
        let slowed = self.dispatcher().take_slowed_tenants();
        if !slowed.is_empty() {
            let tenants: Vec<_> =
                slowed.iter().take(MAX_NAMED).map(|tenant| key_names::name(tenant.name())).collect();
            warn!(
                consumer = self.binding.consumer.name(),
                ?tenants,
                "these tenants' messages keep failing; slowing each tenant until one of its messages succeeds"
            );
        }
    }
}
