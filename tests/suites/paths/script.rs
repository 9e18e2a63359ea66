//! Tells the handlers how to treat each event, and records their calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use handstamp::{BoxError, reject, retry_after};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub const CRASHING: &str = "the handler ends the process";
/// An event for this account always succeeds.
pub const CORRECT: &str = "correct";

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Event {
    /// The idempotency key. Events are sent in ascending order.
    pub number: i32,
    /// The message key.
    pub key: Option<String>,
    /// The row that the handler loads and saves.
    pub account: String,
    /// Calls with the same unit must not overlap.
    pub unit: String,
}

/// What a call does between loading and saving its account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behaviour {
    #[default]
    Succeed,
    Reject,
    Fail,
    FailSlowly,
    /// Asks for a retry long after the test has ended.
    Defer,
    /// Waits until the event gets another behaviour.
    Hang,
    Exit,
}

#[derive(Clone, Default)]
pub struct Script(Arc<Mutex<ScriptState>>);

#[derive(Default)]
struct ScriptState {
    default: Behaviour,
    exceptions: BTreeMap<i32, Behaviour>,
    calls: Vec<i32>,
    running: Vec<Event>,
    overlaps: Vec<(i32, i32)>,
}

impl Script {
    pub fn set(&self, event: &Event, behaviour: Behaviour) {
        self.state().exceptions.insert(event.number, behaviour);
    }

    pub fn set_all(&self, behaviour: Behaviour) {
        let mut state = self.state();
        state.default = behaviour;
        state.exceptions.clear();
    }

    /// Returns the event of each call so far.
    pub fn calls(&self) -> Vec<i32> {
        self.state().calls.clone()
    }

    pub fn running(&self) -> Vec<i32> {
        self.state().running.iter().map(|event| event.number).collect()
    }

    /// Returns the pairs of events that ran at the same time in one unit.
    pub fn overlaps(&self) -> Vec<(i32, i32)> {
        self.state().overlaps.clone()
    }

    pub async fn call(&self, event: &Event) -> Result<(), BoxError> {
        let _running = self.enter(event);
        loop {
            match self.behaviour(event) {
                Behaviour::Succeed => return Ok(()),
                Behaviour::Reject => return Err(reject("a bad event").into()),
                Behaviour::Fail => return Err("503 Service Unavailable".into()),
                Behaviour::FailSlowly => {
                    sleep(Duration::from_millis(300)).await;
                    return Err("504 Gateway Timeout".into());
                }
                Behaviour::Defer => return Err(retry_after(Duration::from_mins(10), "not yet").into()),
                Behaviour::Hang => sleep(Duration::from_millis(20)).await,
                Behaviour::Exit => {
                    eprintln!("{CRASHING}");
                    std::process::exit(1);
                }
            }
        }
    }

    pub fn behaviour(&self, event: &Event) -> Behaviour {
        if event.account == CORRECT {
            return Behaviour::Succeed;
        }
        let state = self.state();
        state.exceptions.get(&event.number).copied().unwrap_or(state.default)
    }

    fn enter(&self, event: &Event) -> RunningCall<'_> {
        let state = &mut *self.state();
        let others = state.running.iter().filter(|other| other.unit == event.unit);
        state.overlaps.extend(others.map(|other| (other.number, event.number)));
        state.running.push(event.clone());
        state.calls.push(event.number);
        RunningCall(self, event.number)
    }

    fn state(&self) -> MutexGuard<'_, ScriptState> {
        self.0.lock().expect("no panic under the lock")
    }
}

/// Ends a call, even if the worker cancels it.
struct RunningCall<'a>(&'a Script, i32);

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.0.state().running.retain(|event| event.number != self.1);
    }
}
