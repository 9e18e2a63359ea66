//! The phases of one seed: backlog, waves, incident, fault-free recovery and audit.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Error, Result, ensure};
use handstamp_tests::PrivatePostgres;
use sqlx::AssertSqlSafe;
use tokio::time::Instant;

use super::brokers::Brokers;
use super::incident::{Incident, elections, trigger};
use super::inject::Injector;
use super::plan::Plan;
use super::report::SeedReport;
use super::traffic::{drain, write, write_each};
use crate::faults::oracle::{LeftParked, ReadinessWatch};
use crate::faults::process::WorkerProcess;
use crate::faults::scenarios::services::until_none;
use crate::faults::testbed::{Endpoints, Testbed, oracle_options};
use handstamp_sim::random::Random;

/// Part of the error that a worker logs when it rebuilds its client to recover a stalled partition.
const STALL_MESSAGE: &str = "stopped fetching";
/// New records per partition after the workers have caught up.
const PROBES: u64 = 5;
/// How many records the slowest consumer is behind the fastest.
const LAG_BETWEEN_CONSUMERS: &str = "
SELECT coalesce(max(total) - min(total), 0)::int8
FROM (SELECT (SELECT coalesce(sum(next), 0) FROM handstamp.progress WHERE consumer = c.id) AS total
      FROM handstamp.consumers c) AS totals";

/// Runs a plan and fills in the report. An error means that the seed ended before its audit.
pub async fn run(
    postgres: &PrivatePostgres,
    plan: &Plan,
    logs: PathBuf,
    report: &mut SeedReport,
) -> Result<()> {
    // Every seed has new brokers. Earlier seeds' offsets slow down the coordinator's load after a restart, and if
    // leadership changes during that load, Kafka 4.3.1 can leave the coordinator unusable.
    let brokers = Brokers::launch(plan.theme).await?;
    let mut testbed = open(postgres, &brokers, plan, logs).await?;
    let (ledger, journal) = (Arc::clone(&testbed.ledger), Arc::clone(&testbed.journal));
    write(&testbed, &plan.backlog, plan.max_backlog_events()).await;
    let mut injector = Injector::start(postgres, &brokers, &testbed, plan).await?;
    let readiness =
        ReadinessWatch::start(oracle_options(&testbed.database), Arc::clone(&ledger), Arc::clone(&journal));
    for wave in &plan.waves {
        report.faults_hit += injector.run(&testbed, wave).await?;
    }
    if let Some(incident) = plan.incident {
        drain(&testbed).await?;
        incident.inject(&mut testbed, &brokers, &injector).await?;
        report.faults_hit += 1;
    }
    let faults_ended = Instant::now();
    let members = injector.take_members()?;
    report.stalls_during_faults = count_stalls(&members);
    let recovery = recover(&mut testbed, &members, report.stalls_during_faults).await;
    report.recovery_seconds = faults_ended.elapsed().as_secs();
    let stuck = recovery.err().map(|error| error.to_string());

    let mut connection = testbed.connect().await?;
    let parked = LeftParked::after(faults_ended, &ledger.snapshot(), &mut connection).await?;
    ledger.left_parked(parked.0.keys().map(|(event, _)| *event));
    report.record_left_parked(parked);
    report.record_false_ready(readiness.stop().await);
    if let Some(Incident::SwallowingTrigger { .. }) = plan.incident {
        report.record_lost_writes(trigger::lost_writes(&mut connection).await?);
    }
    report.record(testbed.audit(members, stuck).await?, &journal);
    Ok(())
}

async fn open(postgres: &PrivatePostgres, brokers: &Brokers, plan: &Plan, logs: PathBuf) -> Result<Testbed> {
    let mut setup = plan.setup();
    if let Brokers::Replicated(cluster) = brokers {
        let topic = match plan.incident {
            Some(Incident::UncleanElections { .. }) => {
                elections::create_topic(&cluster.kafka, setup.partitions).await
            }
            _ => cluster.kafka.create_topic(setup.partitions).await,
        };
        setup.topic = Some((brokers.direct(), topic));
    }
    let endpoints = Endpoints { postgres: postgres.url(), brokers: &brokers.direct(), broken: None };
    let testbed = Testbed::open(endpoints, setup, Random::new(!plan.seed), logs).await?;
    for (name, milliseconds) in plan.database_timeouts() {
        let database = testbed.database.options().get_database().unwrap_or_default().to_owned();
        let alter = format!("ALTER DATABASE {database} SET {name} = {milliseconds}");
        sqlx::query(AssertSqlSafe(alter)).execute(testbed.database.pool()).await?;
    }
    Ok(testbed)
}

/// The fault-free phase: the running workers must catch up, then process new records on every partition.
async fn recover(testbed: &mut Testbed, members: &[WorkerProcess], earlier_stalls: usize) -> Result<()> {
    testbed.stop_load().await;
    drain(testbed).await?;
    write_each(testbed, PROBES).await;
    drain(testbed).await?;
    // A second handler may have a group of its own.
    let what = "records were not processed by the second handler";
    until_none(testbed.database.pool(), LAG_BETWEEN_CONSUMERS, what).await?.map_err(Error::msg)?;
    ensure!(!members.iter().any(WorkerProcess::has_exited), "a worker exited and needs a restart");
    ensure!(count_stalls(members) == earlier_stalls, "a worker logged `{STALL_MESSAGE}` after the faults");
    Ok(())
}

fn count_stalls(members: &[WorkerProcess]) -> usize {
    members.iter().map(|member| member.count_errors(STALL_MESSAGE)).sum()
}
