//! The scenarios, in the order in which they run.

mod backlog;
pub mod broker;
pub mod calls;
mod commit_errors;
mod contention;
mod crash_points;
mod database;
mod dead_letter_topics;
mod deleted_offsets;
mod evictions;
mod faulty_handlers;
mod freezes;
mod kills;
mod lost_commits;
pub mod maintenance;
mod moved_offsets;
mod poison;
mod promotion;
mod rebalances;
mod replicated_brokers;
mod requests;
mod restores;
pub mod services;
mod silence;
mod stops;
pub mod stored;
mod terminations;
mod unclean_election;

use super::scenario::Scenario;

pub const ALL: &[Scenario] = &[
    kills::SCENARIO,
    crash_points::SCENARIO,
    freezes::SCENARIO,
    evictions::SCENARIO,
    rebalances::SCENARIO,
    stops::SCENARIO,
    database::SCENARIO,
    terminations::SCENARIO,
    lost_commits::SCENARIO,
    silence::SCENARIO,
    contention::SCENARIO,
    faulty_handlers::SCENARIO,
    broker::SCENARIO,
    commit_errors::SCENARIO,
    requests::SCENARIO,
    moved_offsets::SCENARIO,
    deleted_offsets::SCENARIO,
    restores::SCENARIO,
    poison::SCENARIO,
    dead_letter_topics::SCENARIO,
    backlog::SCENARIO,
    maintenance::SCENARIO,
    calls::SCENARIO,
    services::SCENARIO,
    stored::SCENARIO,
    kills::TOGETHER,
    replicated_brokers::SCENARIO,
    unclean_election::SCENARIO,
    promotion::SCENARIO,
];
