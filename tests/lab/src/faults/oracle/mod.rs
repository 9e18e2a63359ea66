//! The oracle. It observes through its own connections and never trusts the runtime's reports.

mod copies;
mod database_state;
mod parked;
mod readiness;
mod verdict;
mod watch;

pub use self::copies::{Copies, DeadLetter};
pub use self::database_state::DatabaseState;
pub use self::parked::LeftParked;
pub use self::readiness::ReadinessWatch;
pub use self::verdict::Verdict;
pub use self::watch::{Subject, Watch, WatchPause, Watched};
