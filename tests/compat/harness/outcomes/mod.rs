//! Runs each kind of handler through ordinary troubles, and lists what its user sees.

pub mod case;
mod shop;
mod troubles;

use std::collections::BTreeMap;

pub use troubles::observe;

/// Values by `TROUBLE SOURCE KIND OBSERVATION`.
pub type Outcomes = BTreeMap<String, String>;
