//! What a handler's code names: its traits and options, its transaction, and what it can write there.

mod access;
mod confirm;
pub mod effects;
pub mod follow_up;
pub mod handler;
pub(crate) mod hook;
mod inbox;
pub mod job_options;
mod limits;
#[cfg(feature = "sea-orm")]
pub mod orm;
pub mod request;
pub(crate) mod spec;
mod store;

pub use self::access::Access;
pub use self::confirm::confirm_call;
pub use self::hook::{Hook, Next, hook_state};
pub use self::inbox::Inbox;
pub use self::limits::Limits;
pub use self::spec::{DatabaseOf, HandlerSpec, NeedsOf, assert_caller_is_known, assert_tombstones_arrive};
pub use self::store::Store;
