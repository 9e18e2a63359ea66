use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use rdkafka::types::RDKafkaApiKey::OffsetCommit;
use rdkafka::types::RDKafkaRespErr::{
    self, RD_KAFKA_RESP_ERR__TRANSPORT, RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS,
    RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID, RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION,
    RD_KAFKA_RESP_ERR_NOT_COORDINATOR, RD_KAFKA_RESP_ERR_OFFSET_METADATA_TOO_LARGE,
    RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS, RD_KAFKA_RESP_ERR_REQUEST_TIMED_OUT,
    RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED, RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID,
};

use crate::faults::coverage::FaultCoverage;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F14",
    what: "offset commit errors",
    quotas: &[Quota::new(Fault::CommitErrors, 20, 300), Quota::new(Fault::CommitErrorKinds, 10, 10)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const TESTBEDS: usize = 4;
const COORDINATOR: &[i32] = &[1];
const ERRORS: [RDKafkaRespErr; 10] = [
    RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID,
    RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION,
    RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS,
    RD_KAFKA_RESP_ERR_NOT_COORDINATOR,
    RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS,
    RD_KAFKA_RESP_ERR_REQUEST_TIMED_OUT,
    RD_KAFKA_RESP_ERR_OFFSET_METADATA_TOO_LARGE,
    RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED,
    RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID,
    RD_KAFKA_RESP_ERR__TRANSPORT,
];

async fn run(trial: Arc<Trial>) -> Result<()> {
    let each = trial.asked(Fault::CommitErrors).div_ceil(u64::try_from(ERRORS.len())?);
    let coverage = FaultCoverage::new(each, ERRORS);
    try_join_all((0..TESTBEDS).map(|_| on_testbed(&trial, &coverage))).await?;
    let (seen, missed) = coverage.split();
    for _ in seen {
        trial.injected(Fault::CommitErrorKinds);
        trial.observed(Fault::CommitErrorKinds);
    }
    for error in missed {
        trial.record_violation(format!("not {each} times: {error:?}"));
    }
    Ok(())
}

async fn on_testbed(trial: &Trial, coverage: &FaultCoverage<RDKafkaRespErr>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().rate(100).mocked()).await?;
    let mock = testbed.mock.as_ref().context("the stage has no mock cluster")?;
    mock.coordinate(&testbed.group, COORDINATOR[0])?;
    let members = [WorkerSpec::fixed("0"), WorkerSpec::dynamic("1")].map(|spec| testbed.spawn_worker(&spec));
    ensure!(testbed.journal.until_applied(20).await, "no record was applied before the first fault");
    while let Some(error) = coverage.next() {
        trial.injected(Fault::CommitErrors);
        let seen = is_seen(&testbed, error).await.with_context(|| format!("after {error:?}"))?;
        coverage.note(error, seen);
        if seen {
            trial.observed(Fault::CommitErrors);
        }
    }
    trial.check_leaked_clients(&members).await?;
    trial.close(testbed, members.into()).await
}

/// Returns whether a commit got this error and the group continued. Only a fenced client has to be recreated.
async fn is_seen(testbed: &Testbed, error: RDKafkaRespErr) -> Result<bool> {
    let mock = testbed.mock.as_ref().context("the stage has no mock cluster")?;
    let rebuilds = testbed.journal.counts().rebuilds;
    let answer = mock.prepare(COORDINATOR, OffsetCommit, error)?;
    let given = mock.until_given(&answer).await?;
    let fenced = error == RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID;
    ensure!(!fenced || testbed.journal.until_rebuilt(rebuilds + 1).await, "the client was not recreated");
    ensure!(testbed.until_caught_up().await, "the workers did not catch up");
    Ok(given)
}
