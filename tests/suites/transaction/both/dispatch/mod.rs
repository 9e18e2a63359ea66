//! Two workers share the jobs that wait in the database.

mod model;
mod service;
mod turns;
