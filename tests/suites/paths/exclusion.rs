//! One call at a time per ordering unit, across workers.

use std::time::Duration;

use handstamp_ops::Intervals;
use tokio::time::sleep;

use crate::fixture::{Fixture, WATCH};
use crate::handlers::{Consume, DEFAULT, LEASED, ONCE, ONCE_IN_SNAPSHOT};
use crate::own_process::tests;
use crate::script::Behaviour::{self, Fail, Hang, Reject, Succeed};
use crate::worker::{Input, intervals};

const SAME_KEY: [Option<&str>; 2] = [Some("a"); 2];
const TWO_KEYS: [Option<&str>; 2] = [Some("a"), Some("b")];

tests! {
    a_retry_excludes_other_keys_of_its_partition: excludes(Fixture::kafka(), ONCE, Fail, TWO_KEYS);
    a_retry_excludes_a_snapshot: excludes(Fixture::kafka(), ONCE_IN_SNAPSHOT, Fail, TWO_KEYS);
    a_replay_excludes_its_partition: excludes(Fixture::kafka(), DEFAULT, Reject, TWO_KEYS);
    a_replay_excludes_its_unit_of_a_queue: excludes(Fixture::queue(), DEFAULT, Reject, SAME_KEY);
    a_leased_retry_excludes_its_partition: excludes(Fixture::kafka(), LEASED, Fail, TWO_KEYS);
    a_replay_runs_when_nobody_reads_its_topic: replay_without_a_reader();
}

/// One worker reads the broker, and another runs the dead letter. Each gets its message while the other is between
/// loading and saving the same account.
async fn excludes(
    fixture: impl Future<Output = Fixture>,
    handler: Consume,
    fault: Behaviour,
    keys: [Option<&str>; 2],
) {
    let mut fixture = fixture.await;
    let never_polls = Intervals { replay_poll: Duration::from_hours(1), ..intervals() };
    let _reader = fixture.start_with(handler, fixture.input(), never_polls).await;
    for is_live_first in [false, true] {
        let [parked, live] = keys.map(|key| [fixture.event(key, Some("shared"), None)]);
        fixture.send_as(&parked, fault).await;
        fixture.until_waiting("true", 1).await;
        if is_live_first {
            fixture.send_as(&live, Hang).await;
            fixture.until_running(&live).await;
        }
        fixture.script.set(&parked[0], if is_live_first { Succeed } else { Hang });
        if fault == Reject {
            fixture.replay().await;
        } else {
            fixture.make_retries_due().await;
        }
        let other = fixture.start_with(handler, Input::Database, intervals()).await;
        if !is_live_first {
            fixture.until_running(&parked).await;
            fixture.send(&live).await;
        }
        sleep(WATCH).await;
        fixture.script.set_all(Succeed);
        fixture.assert_applied_once().await;
        other.stop().await;
    }
}

async fn replay_without_a_reader() {
    let mut fixture = Fixture::kafka().await;
    let reader = fixture.start(DEFAULT).await;
    fixture.send_keyed(&["a", "b", "a"], Reject).await;
    fixture.until_waiting("reason = 'rejected'", 3).await;
    reader.stop().await;

    fixture.script.set_all(Succeed);
    let _worker = fixture.start_with(DEFAULT, Input::Database, intervals()).await;
    fixture.replay().await;
    fixture.assert_applied_in_order().await;
}
