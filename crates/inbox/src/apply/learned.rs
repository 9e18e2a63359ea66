//! What this process has learned about handlers.
//!
//! The sets are global because `apply` keeps no state between calls.

use std::any::TypeId;
use std::sync::{PoisonError, RwLock};

/// Handlers that take a database role that has no privileges on the inbox.
pub(super) static CHANGES_ROLE: HandlerSet = HandlerSet::new();

/// Handlers whose lock waits the worker once failed to watch, as when they block its thread. They run without the
/// server's lock timeout, or no slow call of theirs could count.
pub(super) static UNOBSERVED: HandlerSet = HandlerSet::new();

pub(super) struct HandlerSet(RwLock<Vec<TypeId>>);

impl HandlerSet {
    const fn new() -> Self {
        Self(RwLock::new(Vec::new()))
    }

    pub(super) fn contains(&self, handler: TypeId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains(&handler)
    }

    pub(super) fn insert(&self, handler: TypeId) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).push(handler);
    }
}
