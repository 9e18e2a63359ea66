use std::sync::Arc;

use anyhow::{Result, ensure};
use futures_util::future::join_all;

use crate::faults::ledger::{Event, Fate};
use crate::faults::load::ACCOUNTS;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::{HandlerFault, LockConflict};

pub const SCENARIO: Scenario = Scenario {
    id: "F11",
    what: "deadlocks, serialization failures, lock timeouts",
    quotas: &[
        Quota::new(Fault::Deadlocks, 170, 850),
        Quota::new(Fault::SerializationFailures, 170, 850),
        Quota::new(Fault::LockTimeouts, 170, 850),
    ],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// The server's messages, in the database's configured language. Workers report errors as text.
const ERROR_TEXTS: [(Fault, &str); 3] = [
    (Fault::Deadlocks, "deadlock detected"),
    (Fault::SerializationFailures, "already moved to another partition due to concurrent update"),
    (Fault::LockTimeouts, "canceling statement due to lock timeout"),
];

/// Keeps the regular load low, so that competing handlers overlap.
const RATE: u32 = 50;
/// The number of competing events written at once. A conflict needs two.
const CONFLICTS: u32 = 8;

/// Handlers that compete for rows. Under READ COMMITTED, waiting for a row that moves is a serialization failure.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().rate(RATE)).await?;
    sqlx::raw_sql(LockConflict::TABLES).execute(&mut testbed.connect().await?).await?;
    let members: Vec<_> = ["0", "1", "2"].map(|name| testbed.spawn_worker(&WorkerSpec::fixed(name))).into();
    let mut random = trial.random(0);
    let mut rivals = Vec::new();
    loop {
        let counts = testbed.journal.counts();
        for (fault, saying) in ERROR_TEXTS {
            let totals = counts.environment.iter().filter(|(error, _)| error.contains(saying));
            trial.observed_in_all(fault, totals.map(|(_, times)| times).sum());
        }
        let wanted: Vec<_> =
            ERROR_TEXTS.iter().map(|(fault, _)| *fault).filter(|f| trial.wants(*f)).collect();
        if wanted.is_empty() {
            break;
        }
        // Write many of one kind at once, because a single event conflicts with nothing.
        let fault = random.pick(&wanted);
        let written = (0..CONFLICTS).map(|number| {
            let upwards = number % 2 == 0;
            if upwards {
                trial.injected(fault);
            }
            let conflict = match fault {
                Fault::Deadlocks => LockConflict::Crosses { upwards },
                Fault::SerializationFailures => LockConflict::Moves,
                _ => LockConflict::Hurries,
            };
            // Use separate accounts, so that they reach the contended rows without blocking earlier.
            let account = i64::try_from(random.below(ACCOUNTS)).expect("accounts are few");
            let event = Event { account, amount: 1, fate: Fate::Applied(HandlerFault::Contends(conflict)) };
            (event, i32::try_from(random.below(16)).expect("partitions are few"))
        });
        let written: Vec<_> = written.collect();
        let numbers = join_all(written.into_iter().map(|(event, partition)| testbed.write(event, partition)));
        rivals.extend(numbers.await.into_iter().map(|(number, _)| number));
        ensure!(testbed.journal.until_applied(10).await, "the workers stopped applying records");
    }
    let charged = charged(&testbed, &rivals).await?;
    if charged > 0 {
        trial.record_violation(format!("{charged} times the database's failure was counted as an attempt"));
    }
    trial.close(testbed, members).await
}

/// How many of these events were applied only at a later attempt.
async fn charged(testbed: &Testbed, events: &[usize]) -> Result<i64> {
    let events: Vec<i64> = events.iter().map(|event| i64::try_from(*event)).collect::<Result<_, _>>()?;
    let charged = sqlx::query_scalar("SELECT count(*) FROM effects WHERE attempt > 1 AND event = ANY($1)");
    Ok(charged.bind(events).fetch_one(&mut testbed.connect().await?).await?)
}
