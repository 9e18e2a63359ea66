//! Runs on the Citus cluster at `CITUS_URL`. Start it with `tests/citus`.

mod fixture;
mod follow_up;
mod layouts;
mod refusals;
mod requests;
