//! Compares a relay's route with the stored one, and reports a conflict.

use tracing::{error, info};

use crate::health::{Health, Problem};
use handstamp_core::error::report;
use handstamp_core::escape::Escaped;
use handstamp_core::sink::Sink;
use handstamp_inbox::store::outbox::route::OwnRoute;

#[derive(Default)]
pub(super) struct RouteCheck {
    pub(super) health: Health,
    /// Whether the sink has answered. It may have no route.
    pub(super) is_resolved: bool,
    own: Option<String>,
    /// Returns whether the relay's worker has written events.
    pub(super) has_published: Option<Box<dyn Fn() -> bool + Send>>,
    /// Whether the last comparison found the routes equal.
    is_agreed: bool,
    pub(super) conflict: Option<Problem>,
}

impl RouteCheck {
    /// Asks the sink for its route, until it has answered once.
    pub(super) async fn resolve(&mut self, sink: &mut impl Sink) -> Result<(), String> {
        if !self.is_resolved {
            self.own = sink.outbox_route().await.map_err(|error| report(&*error))?;
            self.is_resolved = true;
        }
        Ok(())
    }

    /// Returns the relay's route, if it needs a comparison before any events are locked.
    pub(super) fn unconfirmed(&self) -> Option<OwnRoute<'_>> {
        self.own().filter(|_| !self.is_agreed)
    }

    pub(super) fn own(&self) -> Option<OwnRoute<'_>> {
        Some(OwnRoute {
            route: self.own.as_deref()?,
            has_published: self.has_published.as_ref().is_some_and(|check| check()),
        })
    }

    /// Returns whether the relay may send.
    pub(super) fn compare(&mut self, other: Option<String>) -> bool {
        let conflict = self.own.clone().zip(other).map(|(own, other)| Problem::OutboxRoute { other, own });
        self.is_agreed = conflict.is_none();
        if conflict != self.conflict {
            if let Some(conflict) = &conflict {
                error!("{}", Escaped(conflict.to_string()));
            } else {
                info!("the outbox now has this relay's route");
            }
            self.health.update(|health| health.route_conflict.clone_from(&conflict));
            self.conflict = conflict;
        }
        self.is_agreed
    }
}
