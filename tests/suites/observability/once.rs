//! All tests in a process share one metrics recorder, so a scenario that several of them need must run only once.

use std::any::type_name;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::OnceCell;

/// Runs a scenario, or waits for the run that another test started.
pub async fn run_once<S: FnOnce() -> F, F: Future<Output = ()>>(scenario: S) {
    static RUNS: Mutex<BTreeMap<&str, Arc<OnceCell<()>>>> = Mutex::new(BTreeMap::new());
    let run =
        Arc::clone(RUNS.lock().unwrap_or_else(PoisonError::into_inner).entry(type_name::<S>()).or_default());
    run.get_or_init(scenario).await;
}
