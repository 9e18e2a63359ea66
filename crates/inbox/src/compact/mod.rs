//! Replacements for generic functions of tokio and std that instantiate much code at each call. A service optimises
//! every copy in its first release build.

mod task;
mod trees;

pub use self::task::spawn_boxed;
pub use self::trees::CollectTree;
