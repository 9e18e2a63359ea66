//! Times polls, and keeps them cheap while an open snapshot, such as that of `pg_dump`, keeps every deleted row in the
//! indexes.

mod cursor;
mod early;
mod floors;
mod scan_backoff;
mod wakeups;

pub use self::cursor::DueCursor;
pub use self::early::EarlyPolls;
pub use self::floors::{IdFloors, IdStatus};
pub use self::scan_backoff::{RecentRows, ScanBackoff};
pub use self::wakeups::{Announcements, Wakeups};
