//! The oracle. It observes through its own connections and never trusts the runtime's reports.

mod copies;
mod holdings;
mod parked;
mod readiness;
mod verdict;
mod watch;

pub use self::copies::{Copies, Letter};
pub use self::holdings::Holdings;
pub use self::parked::LeftParked;
pub use self::readiness::ReadinessWatch;
pub use self::verdict::Verdict;
pub use self::watch::{LookingAway, Subject, Watch, Watched};
