//! Every path to the handler gives the same guarantees.
//!
//! `table` runs each fault on each path, `changes` each kind of deploy, `options` each option and `commands` each of the
//! operator's commands. `final_answers` resends rejected and dropped events. `exclusion`, `order`, `capacity`, `crashes`
//! and `sqlite` force particular interleavings. The other modules are their fixture.

mod capacity;
mod cell;
mod changes;
mod commands;
mod corrections;
mod crashes;
mod exclusion;
mod final_answers;
mod fixture;
mod handlers;
mod options;
mod order;
mod own_process;
mod recorder;
mod script;
mod service;
mod source;
mod sqlite;
mod table;
mod variant;
mod worker;
