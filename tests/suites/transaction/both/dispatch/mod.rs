//! Two workers share the jobs that wait in the database.

mod model;
mod round_robin;
mod service;
mod slow_retries;
mod tenants;
