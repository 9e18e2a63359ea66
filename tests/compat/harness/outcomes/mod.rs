//! Runs each kind of handler through ordinary troubles, and lists what its user sees.

pub mod case;
mod shop;
pub mod troubles;

use std::collections::BTreeMap;

/// Values by `TROUBLE SOURCE KIND OBSERVATION`.
pub type Outcomes = BTreeMap<String, String>;
