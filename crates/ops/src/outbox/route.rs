//! Compares a relay's route with the stored one, and reports a conflict.

use std::sync::Arc;

use tracing::{error, info};

use crate::health::{Health, Problem};
use handstamp_core::error::report;
use handstamp_core::escape::Escaped;
use handstamp_core::sink::{RefusalScope, Sent, Sink};
use handstamp_flow::relay::{Admission, ClusterNames, cluster_of, on_one_line, standby_sends};
use handstamp_inbox::consumers::in_shell;
use handstamp_inbox::outbox::route::{Agreement, Overdue, OwnRoute};
use handstamp_inbox::outbox::{EventWriter, WaitingEvent};

#[derive(Default)]
pub(super) struct RouteCheck {
    pub(super) health: Health,
    /// Whether the sink has answered. It may have no route.
    pub(super) is_resolved: bool,
    own: Option<String>,
    /// The sink's bootstrap servers.
    pub(super) address: String,
    /// Writes the events of the relay's worker.
    pub(super) writer: Arc<EventWriter>,
    /// Set if the last comparison found the routes equal.
    agreed: Option<ClusterNames>,
    pub(super) conflict: Option<Problem>,
}

impl RouteCheck {
    /// Asks the sink for its route, until it has answered once.
    pub(super) async fn resolve(&mut self, sink: &mut impl Sink) -> Result<(), String> {
        if !self.is_resolved {
            self.own = sink.outbox_route().await.map_err(|error| report(&*error))?;
            self.is_resolved = true;
            if let Some(id) = self.own.as_deref().map(cluster_of).filter(|id| !id.is_empty()) {
                self.writer.set_cluster(id);
            }
        }
        Ok(())
    }

    /// Returns the relay's route, if it needs a comparison before any events are locked.
    pub(super) fn unconfirmed(&self) -> Option<OwnRoute<'_>> {
        self.own().filter(|_| self.agreed.is_none())
    }

    pub(super) fn own(&self) -> Option<OwnRoute<'_>> {
        Some(OwnRoute {
            route: self.own.as_deref()?,
            address: &self.address,
            has_published: self.writer.has_published(),
        })
    }

    /// Returns whether the relay of a process that has not published may send these events.
    pub(super) fn admits_standby(&self, overdue: Overdue) -> bool {
        self.own.as_deref().is_some_and(|own| {
            let names = ClusterNames::new(own, &ClusterNames::line(own, &self.address));
            standby_sends(overdue.route, own, overdue.clusters.iter().any(|cluster| names.contains(cluster)))
        })
    }

    /// Returns whether the relay may send.
    pub(super) fn compare(&mut self, agreement: Agreement) -> bool {
        let other;
        (self.agreed, other) = match agreement {
            Agreement::Send(names) => (Some(names), None),
            Agreement::Conflict(other) => (None, Some(other)),
        };
        let conflict = self.own.clone().zip(other).map(|(own, other)| Problem::OutboxRoute { other, own });
        if conflict != self.conflict {
            if let Some(conflict) = &conflict {
                error!("{}", Escaped(conflict.to_string()));
            } else {
                info!("the outbox now has this relay's route");
            }
            self.health.update(|health| health.route_conflict.clone_from(&conflict));
            self.conflict = conflict;
        }
        self.agreed.is_some()
    }

    /// Returns the result of each event that must not be sent.
    pub(super) fn withhold(&self, events: &[WaitingEvent]) -> Vec<Option<Sent>> {
        let Some((names, route)) = self.agreed.as_ref().zip(self.own.as_deref()) else {
            return events.iter().map(|_| None).collect();
        };
        let admissions = names.admit(events.iter().map(|WaitingEvent { cluster, event, .. }| {
            (cluster.as_deref(), event.key.as_ref().map(|key| (&event.topic, key)))
        }));
        let results = admissions.into_iter().zip(events).map(|(admission, waiting)| match admission {
            Admission::Send => None,
            Admission::Blocked => Some(Sent::Pending),
            Admission::Foreign => {
                let theirs = in_shell(&on_one_line(waiting.cluster.as_deref().unwrap_or_default()));
                let ours = in_shell(route);
                let error = format!(
                    "it was written for the Kafka cluster {theirs}, and relays use {ours}; \
                     if it belongs there, run \
                     `handstamp outbox reroute {ours} --from {theirs}`, \
                     or else give its service its own HANDSTAMP_SCHEMA"
                );
                Some(Sent::Refused { refused: RefusalScope::Record, error })
            }
        });
        results.collect()
    }
}
