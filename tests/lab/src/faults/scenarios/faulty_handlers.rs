use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use sqlx::PgConnection;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::faults::ledger::{Event, Fate};
use crate::faults::load::ACCOUNTS;
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::{HandlerFault, TransactionMisuse};

pub const SCENARIO: Scenario = Scenario {
    id: "F12",
    what: "faulty handlers",
    quotas: &[
        Quota::new(Fault::HiddenErrors, 50, 200),
        Quota::new(Fault::OwnCommits, 20, 200),
        Quota::new(Fault::OwnRollbacks, 20, 200),
        Quota::new(Fault::Panics, 50, 200),
        Quota::new(Fault::ForgottenTransactions, 50, 200),
        Quota::new(Fault::DroppedStatements, 50, 200),
    ],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const KINDS: [(Fault, Fate); 6] = [
    (Fault::HiddenErrors, Fate::Parked(HandlerFault::Misbehaves(TransactionMisuse::HidesError))),
    (Fault::OwnCommits, Fate::Listed(HandlerFault::Misbehaves(TransactionMisuse::Commits))),
    (Fault::OwnRollbacks, Fate::Listed(HandlerFault::Misbehaves(TransactionMisuse::RollsBack))),
    (Fault::Panics, Fate::Parked(HandlerFault::Misbehaves(TransactionMisuse::Panics))),
    (Fault::ForgottenTransactions, Fate::Parked(HandlerFault::Misbehaves(TransactionMisuse::Forgets))),
    (Fault::DroppedStatements, Fate::Applied(HandlerFault::Misbehaves(TransactionMisuse::Drops))),
];

/// The maximum number of pending events that stop a worker. More would exhaust other events' attempts meanwhile.
const STOPS: i64 = 4;

/// A handler that ends its transaction stops its worker, which is then restarted. Batching is off, because every
/// message of the batch would be parked.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().alone()).await?;
    let (over, _) = watch::channel(false);
    let specs = ["0", "1", "2"].map(WorkerSpec::fixed);
    let members = try_join_all(specs.iter().map(|spec| keep(&testbed, spec, over.subscribe())));
    let misbehaved = async {
        misbehave(&trial, &testbed).await?;
        over.send_replace(true);
        Ok(())
    };
    let (members, ()) = tokio::try_join!(members, misbehaved)?;
    trial.close(testbed, members).await
}

/// Restarts the process of a worker whenever it exits. Returns the last one.
async fn keep(
    testbed: &Testbed,
    spec: &WorkerSpec,
    mut over: watch::Receiver<bool>,
) -> Result<WorkerProcess> {
    loop {
        let mut member = testbed.spawn_worker(spec);
        tokio::select! {
            given_up = member.until_fatal_exit() => given_up?,
            _ = over.wait_for(|over| *over) => {
                // It may be about to exit because of the last such event. Its successor will meet none.
                let _of_either_end = member.kill().await;
                return Ok(testbed.spawn_worker(spec));
            }
        }
    }
}

async fn misbehave(trial: &Trial, testbed: &Testbed) -> Result<()> {
    let mut random = trial.random(0);
    let mut connection = testbed.connect().await?;
    let mut dropping = Vec::new();
    let mut stops = 0;
    let mut idle_since = Instant::now();
    loop {
        let seen = observe(trial, &mut connection, &dropping).await?;
        let may_stop = stops - seen < STOPS;
        let wanted = KINDS
            .iter()
            .filter(|(fault, fate)| trial.wants(*fault) && (may_stop || !matches!(fate, Fate::Listed(_))));
        let wanted: Vec<_> = wanted.copied().collect();
        if wanted.is_empty() {
            // The last events may still be waiting for a retry. After the timeout, the report names any shortfall.
            let is_late = idle_since.elapsed() > WAIT_TIMEOUT;
            if seen == stops && (is_late || trial.has_observed_all()) {
                return Ok(());
            }
            if is_late {
                bail!("only {seen} of {stops} transactions that handlers ended are listed");
            }
        } else {
            let (fault, fate) = random.pick(&wanted);
            let account = i64::try_from(random.below(ACCOUNTS))?;
            let partition = i32::try_from(random.below(16))?;
            let (number, _) = testbed.write(Event { account, amount: 1, fate }, partition).await;
            trial.injected(fault);
            stops += i64::from(matches!(fate, Fate::Listed(_)));
            if fault == Fault::DroppedStatements {
                dropping.push(i64::try_from(number)?);
            }
            idle_since = Instant::now();
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Counts faults from the database's contents. Returns how many messages were parked because their handlers ended the
/// transaction.
async fn observe(trial: &Trial, connection: &mut PgConnection, dropping: &[i64]) -> Result<i64> {
    let mut letters = Vec::new();
    for (fault, says) in [
        (Fault::HiddenErrors, "swallowed a database error"),
        (Fault::OwnCommits, "committed its inbox transaction"),
        (Fault::OwnRollbacks, "rolled back its inbox transaction"),
        (Fault::Panics, "panicked"),
        (Fault::ForgottenTransactions, "left a nested transaction open"),
    ] {
        let saying = "SELECT count(*) FROM handstamp.dead_letters WHERE strpos(error, $1) > 0";
        let times: i64 = sqlx::query_scalar(saying).bind(says).fetch_one(&mut *connection).await?;
        trial.observed_in_all(fault, u64::try_from(times)?);
        letters.push((fault, times));
    }
    let again = "SELECT count(DISTINCT event) FROM effects WHERE attempt > 1 AND event = ANY($1)";
    let again: i64 = sqlx::query_scalar(again).bind(dropping).fetch_one(connection).await?;
    trial.observed_in_all(Fault::DroppedStatements, u64::try_from(again)?);
    let stops = letters.iter().filter(|(f, _)| matches!(f, Fault::OwnCommits | Fault::OwnRollbacks));
    Ok(stops.map(|(_, times)| times).sum())
}
