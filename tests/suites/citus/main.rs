//! Runs on the Citus cluster at `CITUS_URL`. Start it with `tests/citus`.

mod layouts;
mod refusals;
mod scene;
