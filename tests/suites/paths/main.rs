//! Every path to the handler gives the same guarantees.
//!
//! `table` runs each fault on each path. `exclusion`, `order`, `capacity`, `crashes` and `sqlite` force particular
//! interleavings. The other modules are their fixture.

mod capacity;
mod cell;
mod crashes;
mod exclusion;
mod fixture;
mod handlers;
mod order;
mod own_process;
mod recorder;
mod script;
mod source;
mod sqlite;
mod table;
mod worker;
