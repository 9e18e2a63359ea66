//! The oracle. It observes through its own connections and never trusts the runtime's reports.

mod copies;
mod database_state;
mod ordering;
mod outbox;
mod parked;
mod readiness;
mod schedules;
mod service;
mod timers;
mod verdict;
mod watch;

pub use self::copies::{Copies, DeadLetter};
pub use self::database_state::DatabaseState;
pub use self::ordering::{lost_updates, stale_keys};
pub use self::outbox::Relayed;
pub use self::parked::LeftParked;
pub use self::readiness::ReadinessWatch;
pub use self::schedules::audit_schedules;
pub use self::service::{ClientReplies, audit_jobs, audit_requests, audit_webhooks};
pub use self::timers::audit_timers;
pub use self::verdict::Verdict;
pub use self::watch::{Subject, Watch, WatchPause, Watched};
