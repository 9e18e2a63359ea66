//! The phases of one seed: backlog, waves, incident, fault-free recovery and audit.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use handstamp_tests::{PrivatePostgres, TestTopic};
use sqlx::AssertSqlSafe;
use tokio::time::Instant;

use super::brokers::Brokers;
use super::incident::{Incident, elections, trigger};
use super::inject::Injector;
use super::plan::Plan;
use super::recovery;
use super::report::SeedReport;
use super::second_service::{OUTBOX_PARTITIONS, SecondService};
use super::service::ServiceTraffic;
use super::snapshot::LongSnapshot;
use super::traffic::{drain, write};
use crate::faults::oracle::{LeftParked, ReadinessWatch, Verdict, lost_updates, stale_keys};
use crate::faults::scenarios::stored;
use crate::faults::testbed::{Endpoints, Setup, Testbed, oracle_options};
use crate::faults::worker::Handler;
use handstamp_sim::random::Random;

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
    let folder = tempfile::tempdir()?;
    let sockets = plan.has_service().then(|| folder.path().to_owned());
    let outbox = if plan.has_service() { Some(brokers.create_topic(OUTBOX_PARTITIONS).await) } else { None };
    let mut testbed = open(postgres, &brokers, plan, sockets.clone(), outbox.as_ref(), logs.clone()).await?;
    let (ledger, journal) = (Arc::clone(&testbed.ledger), Arc::clone(&testbed.journal));
    write(&testbed, &plan.backlog, plan.max_backlog_events()).await;
    let mut injector = Injector::start(postgres, &brokers, &testbed, plan).await?;
    let readiness =
        ReadinessWatch::start(oracle_options(&testbed.database), Arc::clone(&ledger), Arc::clone(&journal));
    let traffic = sockets.map(|folder| ServiceTraffic::start(&testbed, folder));
    let snapshot = plan.has_snapshot().then(|| LongSnapshot::start(oracle_options(&testbed.database)));
    let second_service = match outbox {
        Some(outbox) => Some(SecondService::start(&testbed, &brokers, outbox, &logs).await?),
        None => None,
    };
    for wave in &plan.waves {
        report.faults_hit += injector.run(&testbed, wave).await?;
    }
    if let Some(incident) = plan.incident {
        drain(&testbed).await?;
        incident.inject(&mut testbed, &brokers, &injector, report).await?;
        report.faults_hit += 1;
    }
    let faults_ended = Instant::now();
    let members = injector.take_members()?;
    report.stalls_during_faults = recovery::count_stalls(&members);
    let mut recovery = recovery::under_load(&testbed, plan, faults_ended).await;
    testbed.stop_load().await;
    if recovery.is_ok() {
        recovery = recovery::after_load(&testbed, &members, report.stalls_during_faults).await;
    }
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
    let service = match traffic {
        Some(traffic) => traffic.audit(&mut connection, report).await?,
        None => Verdict::default(),
    };
    if plan.handler == Handler::Stored {
        // The next checks need all effects. The audit reports the messages that remain.
        let _remaining = stored::work_all(testbed.database.pool()).await?;
    }
    if plan.projection().is_some() {
        report.record_overlapped(lost_updates(&mut connection).await?);
    }
    report.record_stale(stale_keys(&ledger.snapshot(), &mut connection).await?);
    if let Some(second_service) = second_service {
        second_service.audit(&testbed, &brokers, report).await?;
    }
    if let Some(snapshot) = snapshot {
        report.record_snapshot(snapshot.release().await);
    }
    let mut findings = testbed.audit(members, stuck).await?;
    findings.verdict += service;
    report.record(findings, &journal);
    Ok(())
}

async fn open(
    postgres: &PrivatePostgres,
    brokers: &Brokers,
    plan: &Plan,
    sockets: Option<PathBuf>,
    outbox: Option<&TestTopic>,
    logs: PathBuf,
) -> Result<Testbed> {
    let mut setup = Setup { sockets, ..plan.setup() };
    if let Some(outbox) = outbox {
        // The second service keeps the default partitioner.
        setup = setup.property("partitioner", "murmur2_random");
        setup.next = Some(outbox.name().to_owned());
    }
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
