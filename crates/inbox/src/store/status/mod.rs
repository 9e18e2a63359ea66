//! Reports for operators: workers' heartbeats, table statistics and checks of the server.

pub mod heartbeats;
pub mod inbox_stats;
pub mod server;
pub mod server_info;
pub mod unattended;
pub mod waiting;
