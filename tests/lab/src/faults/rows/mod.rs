//! The scenarios, in the order in which they run.

mod backlog;
pub mod broker;
pub mod calls;
mod commit_errors;
mod contention;
mod crash_points;
mod database;
mod evictions;
mod freezes;
mod kills;
mod letters;
mod misbehaviour;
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
mod unheard_commits;
pub mod upkeep;
mod vanished_offsets;

use super::row::Row;

pub const ALL: &[Row] = &[
    kills::ROW,
    crash_points::ROW,
    freezes::ROW,
    evictions::ROW,
    rebalances::ROW,
    stops::ROW,
    database::ROW,
    terminations::ROW,
    unheard_commits::ROW,
    silence::ROW,
    contention::ROW,
    misbehaviour::ROW,
    broker::ROW,
    commit_errors::ROW,
    requests::ROW,
    moved_offsets::ROW,
    vanished_offsets::ROW,
    restores::ROW,
    poison::ROW,
    letters::ROW,
    backlog::ROW,
    upkeep::ROW,
    calls::ROW,
    services::ROW,
    stored::ROW,
    kills::TOGETHER,
    replicated_brokers::ROW,
    unclean_election::ROW,
    promotion::ROW,
];
