//! The decisions within one batch: which messages are new, and which step of the transaction comes next.

pub(crate) mod abort_reason;
pub(crate) mod calls;
pub(crate) mod decision;
pub(crate) mod entry;
pub(crate) mod fingerprint;
pub(crate) mod forecast;
pub(crate) mod lock_watch;
pub(crate) mod machine;
pub(crate) mod step;
pub(crate) mod version_form;
pub(crate) mod versions;
