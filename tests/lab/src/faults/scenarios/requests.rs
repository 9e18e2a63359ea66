use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use rdkafka::types::RDKafkaApiKey::{
    self, Fetch, FindCoordinator, Heartbeat, JoinGroup, OffsetFetch, SyncGroup,
};
use rdkafka::types::RDKafkaRespErr::{
    self, RD_KAFKA_RESP_ERR__TRANSPORT, RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS,
    RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE, RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID,
    RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED, RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION,
    RD_KAFKA_RESP_ERR_KAFKA_STORAGE_ERROR, RD_KAFKA_RESP_ERR_NO_ERROR, RD_KAFKA_RESP_ERR_NOT_COORDINATOR,
    RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION, RD_KAFKA_RESP_ERR_OFFSET_OUT_OF_RANGE,
    RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS, RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED,
    RD_KAFKA_RESP_ERR_UNKNOWN_LEADER_EPOCH, RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID,
    RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART, RD_KAFKA_RESP_ERR_UNSTABLE_OFFSET_COMMIT,
};

use crate::faults::coverage::FaultCoverage;
use crate::faults::ledger::index;
use crate::faults::mock::{BROKERS, Mock};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F15",
    what: "broker request errors and coordinator moves",
    quotas: &[
        Quota::new(Fault::GroupErrors, 18, 90),
        Quota::new(Fault::OffsetReadErrors, 7, 35),
        Quota::new(Fault::FetchErrors, 6, 30),
        Quota::new(Fault::CoordinatorMoves, 3, 15),
    ],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const TESTBEDS: usize = 4;

/// An error and the request that it answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Kind(RDKafkaApiKey, RDKafkaRespErr);

const KINDS: [Kind; 32] = [
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_NOT_COORDINATOR),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID),
    Kind(Heartbeat, RD_KAFKA_RESP_ERR__TRANSPORT),
    Kind(JoinGroup, RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID),
    Kind(JoinGroup, RD_KAFKA_RESP_ERR_NOT_COORDINATOR),
    Kind(JoinGroup, RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE),
    Kind(JoinGroup, RD_KAFKA_RESP_ERR__TRANSPORT),
    Kind(SyncGroup, RD_KAFKA_RESP_ERR_UNKNOWN_MEMBER_ID),
    Kind(SyncGroup, RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION),
    Kind(SyncGroup, RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS),
    Kind(SyncGroup, RD_KAFKA_RESP_ERR_NOT_COORDINATOR),
    Kind(SyncGroup, RD_KAFKA_RESP_ERR__TRANSPORT),
    Kind(FindCoordinator, RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE),
    Kind(FindCoordinator, RD_KAFKA_RESP_ERR__TRANSPORT),
    Kind(FindCoordinator, RD_KAFKA_RESP_ERR_NO_ERROR),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_NOT_COORDINATOR),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR_UNSTABLE_OFFSET_COMMIT),
    Kind(OffsetFetch, RD_KAFKA_RESP_ERR__TRANSPORT),
    Kind(Fetch, RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION),
    Kind(Fetch, RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART),
    Kind(Fetch, RD_KAFKA_RESP_ERR_KAFKA_STORAGE_ERROR),
    Kind(Fetch, RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED),
    Kind(Fetch, RD_KAFKA_RESP_ERR_UNKNOWN_LEADER_EPOCH),
    Kind(Fetch, RD_KAFKA_RESP_ERR__TRANSPORT),
];
/// Stalls partitions with valid offsets for half a minute, so only the largest size includes it.
const SLOW: Kind = Kind(Fetch, RD_KAFKA_RESP_ERR_OFFSET_OUT_OF_RANGE);

impl Kind {
    /// Returns `None` if the coordinator only moves.
    fn fault(self) -> Option<Fault> {
        match self.0 {
            _ if self.1 == RD_KAFKA_RESP_ERR_NO_ERROR => None,
            OffsetFetch => Some(Fault::OffsetReadErrors),
            Fetch => Some(Fault::FetchErrors),
            _ => Some(Fault::GroupErrors),
        }
    }
}

async fn run(trial: Arc<Trial>) -> Result<()> {
    let each = trial.asked(Fault::CoordinatorMoves).div_ceil(3);
    let slow = (each > 1).then_some(SLOW);
    let coverage = FaultCoverage::new(each, KINDS.into_iter().chain(slow));
    try_join_all((0..TESTBEDS).map(|_| on_testbed(&trial, &coverage))).await?;
    for kind in coverage.split().1 {
        trial.record_violation(format!("not {each} times: {kind:?}"));
    }
    Ok(())
}

async fn on_testbed(trial: &Trial, coverage: &FaultCoverage<Kind>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().rate(100).mocked()).await?;
    let mut coordinator = 0;
    let mock = testbed.mock.as_ref().context("the stage has no mock cluster")?;
    mock.coordinate(&testbed.group, BROKERS[coordinator])?;
    let members = [WorkerSpec::fixed("0"), WorkerSpec::dynamic("1")].map(|spec| testbed.spawn_worker(&spec));
    ensure!(testbed.journal.until_applied(20).await, "no record was applied before the first fault");
    while let Some(kind) = coverage.next() {
        let (floor, starts) = (testbed.committed(), testbed.journal.starts().len());
        let seen = is_seen(trial, &testbed, mock, &mut coordinator, kind).await;
        coverage.note(kind, seen.with_context(|| format!("after {kind:?}"))?);
        let starts = testbed.journal.starts().split_off(starts);
        let back = |(partition, offset): &&(i32, i64)| *offset < floor[index(*partition)];
        if let Some((partition, offset)) = starts.iter().find(back) {
            trial.record_violation(format!(
                "{kind:?}: {partition} was started at {offset}, below what was committed"
            ));
        }
    }
    trial.check_leaked_clients(&members).await?;
    trial.close(testbed, members.into()).await
}

/// Returns whether a member's request got this error and the group continued.
async fn is_seen(
    trial: &Trial,
    testbed: &Testbed,
    mock: &Mock,
    coordinator: &mut usize,
    kind: Kind,
) -> Result<bool> {
    let Kind(request, error) = kind;
    // Pause the oracle, whose client would send the same request.
    let unwatched = testbed.unwatched().await;
    if let Some(fault) = kind.fault() {
        trial.injected(fault);
    }
    let rebuilds = testbed.journal.counts().rebuilds;
    let here = &BROKERS[*coordinator..=*coordinator];
    let given = match request {
        FindCoordinator => {
            // The request may go to either broker.
            let answer = mock.prepare(&BROKERS, request, error)?;
            *coordinator = 1 - *coordinator;
            is_moved(trial, testbed, mock, *coordinator).await? && mock.until_given(&answer).await?
        }
        JoinGroup | SyncGroup | OffsetFetch => {
            let answer = mock.prepare(here, request, error)?;
            let prompt = mock.prepare(here, Heartbeat, RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS)?;
            mock.until_given(&prompt).await? && mock.until_given(&answer).await?
        }
        // The other broker leads half of the partitions, and returns no error.
        Fetch => mock.until_given(&mock.prepare(&BROKERS[..1], request, error)?).await?,
        _ => mock.until_given(&mock.prepare(here, request, error)?).await?,
    };
    drop(unwatched);
    let fenced = error == RD_KAFKA_RESP_ERR_FENCED_INSTANCE_ID;
    ensure!(!fenced || testbed.journal.until_rebuilt(rebuilds + 1).await, "the client was not recreated");
    ensure!(testbed.until_caught_up().await, "the workers did not catch up");
    if given && let Some(fault) = kind.fault() {
        trial.observed(fault);
    }
    Ok(given)
}

/// Moves the coordinator to another broker. Returns whether a member found it.
async fn is_moved(trial: &Trial, testbed: &Testbed, mock: &Mock, broker: usize) -> Result<bool> {
    trial.injected(Fault::CoordinatorMoves);
    let heard = mock.prepare(&BROKERS[broker..=broker], Heartbeat, RD_KAFKA_RESP_ERR_NO_ERROR)?;
    mock.coordinate(&testbed.group, BROKERS[broker])?;
    let moved = mock.until_given(&heard).await?;
    if moved {
        trial.observed(Fault::CoordinatorMoves);
    }
    Ok(moved)
}
