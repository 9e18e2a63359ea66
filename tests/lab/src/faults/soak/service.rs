//! The traffic that needs no broker, and its audit.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::join3;
use sqlx::PgConnection;

use super::clients::{Clients, WorkerSockets};
use super::report::SeedReport;
use super::{requests, timers, webhooks};
use crate::faults::oracle::{
    ClientReplies, Verdict, audit_jobs, audit_requests, audit_schedules, audit_timers, audit_webhooks,
};
use crate::faults::testbed::{Testbed, oracle_options};

/// Among this many timers, several are cancelled and replaced well before their due time.
const ENOUGH_TIMERS: usize = 60;

pub struct ServiceTraffic {
    webhooks: Clients<()>,
    requests: Clients<ClientReplies>,
    timers: Clients<sqlx::Result<()>>,
}

impl ServiceTraffic {
    pub fn start(testbed: &Testbed, folder: PathBuf) -> Self {
        let sockets = WorkerSockets { folder, journal: Arc::clone(&testbed.journal) };
        Self {
            webhooks: webhooks::start(sockets.clone()),
            requests: requests::start(sockets),
            timers: timers::start(oracle_options(&testbed.database)),
        }
    }

    /// Stops the traffic, and checks it and the jobs.
    pub async fn audit(self, connection: &mut PgConnection, report: &mut SeedReport) -> Result<Verdict> {
        let ((webhooks, accepted), (requests, answered), (_, timer_results)) =
            join3(self.webhooks.stop(), self.requests.stop(), self.timers.stop()).await;
        let (jobs, mut verdict) = audit_jobs(connection).await?;
        verdict += audit_webhooks(webhooks, connection).await?;
        let (unequal, of_requests) = audit_requests(requests, &answered, connection).await?;
        verdict += of_requests;
        let timers = audit_timers(connection).await?;
        verdict += timers.verdict;
        let (periods, fault) = audit_schedules(connection).await?;
        report.periods = periods;
        report.failures.extend(fault);
        (report.jobs, report.webhooks, report.requests) = (jobs, webhooks, requests);
        (report.timers, report.timers_cancelled, report.timers_replaced) =
            (timers.set, timers.cancelled, timers.replaced);
        report.violations.unequal_replies = unequal;
        report.violations.fired_early = timers.fired_early;
        report.violations.fired_cancelled = timers.fired_cancelled;
        for (has_failed, failure) in [
            (jobs == 0, "no job was enqueued"),
            (accepted.len() < webhooks, "a webhook never got a 200"),
            (requests == 0, "no request was sent"),
            (answered.len() < requests, "a request never got a final reply"),
            (timers.pending > 0, "a timer or its job is still waiting"),
        ] {
            report.failures.extend(has_failed.then(|| failure.to_owned()));
        }
        if timers.set == 0 || (timers.set >= ENOUGH_TIMERS && timers.cancelled.min(timers.replaced) == 0) {
            let error = timer_results.into_iter().rev().find_map(Result::err);
            report.failures.push(format!(
                "no timer was set, or none cancelled, or none replaced; last error: {error:?}"
            ));
        }
        Ok(verdict)
    }
}
