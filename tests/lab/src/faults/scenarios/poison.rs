use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::join_all;

use crate::faults::defect::Defect;
use crate::faults::ledger::{Event, Fate};
use crate::faults::load::Mix;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::HandlerFault;

pub const SCENARIO: Scenario = Scenario {
    id: "F20",
    what: "records that can never be applied",
    quotas: &[Quota::new(Fault::UnreadableRecords, 180, 900), Quota::new(Fault::HopelessRecords, 30, 150)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Mixes the bad records with valid ones in the same partitions. The load supplies tombstones.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let mix = Mix { tombstones: 50, ..Mix::default() };
    let testbed = trial.testbed(Setup { mix, ..Setup::default() }).await?;
    let members = ["0", "1", "2"].map(|name| testbed.spawn_worker(&WorkerSpec::fixed(name))).into();
    let mut random = trial.random(0);
    // The expected dead letter reason at each position.
    let mut reasons = BTreeMap::new();
    loop {
        let letters = letters(&testbed).await?;
        for fault in [Fault::UnreadableRecords, Fault::HopelessRecords] {
            let right = reasons
                .iter()
                .filter(|(place, (of, reason))| *of == fault && letters.get(place) == Some(reason));
            trial.observed_in_all(fault, u64::try_from(right.count())?);
        }
        let unreadable = Defect::ALL.map(|defect| (Fault::UnreadableRecords, Fate::Unreadable(defect)));
        let hopeless = (Fault::HopelessRecords, Fate::Parked(HandlerFault::Fails(u32::MAX)));
        let wanted = unreadable.into_iter().chain([hopeless]).filter(|(fault, _)| trial.wants(*fault));
        let wanted: Vec<_> = wanted.collect();
        if wanted.is_empty() {
            return trial.close(testbed, members).await;
        }
        let records: Vec<_> = wanted
            .into_iter()
            .map(|(fault, fate)| {
                trial.injected(fault);
                let partition = i32::try_from(random.below(16)).expect("partitions are few");
                (fault, Event { account: 1, amount: 1, fate }, partition)
            })
            .collect();
        let written = join_all(records.iter().map(|(_, event, partition)| testbed.write(*event, *partition)));
        for ((fault, event, partition), (_, offset)) in records.iter().zip(written.await) {
            let reason = match event.fate {
                Fate::Unreadable(defect) => defect.reason(),
                _ => "failed",
            };
            reasons.insert((*partition, offset), (*fault, reason.to_owned()));
        }
        // Otherwise the injections run out before slow workers have parked any. `close` reports workers that are stuck.
        testbed.until_caught_up().await;
    }
}

async fn letters(testbed: &Testbed) -> Result<BTreeMap<(i32, i64), String>> {
    let letters: Vec<(i32, i64, String)> =
        sqlx::query_as(r#"SELECT partition, "offset", reason FROM handstamp.dead_letters"#)
            .fetch_all(&mut testbed.connect().await?)
            .await?;
    Ok(letters.into_iter().map(|(partition, offset, reason)| ((partition, offset), reason)).collect())
}
