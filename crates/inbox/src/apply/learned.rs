//! What this process has learned about handlers.
//!
//! The sets are global because `apply` keeps no state between calls.

use std::any::TypeId;
use std::sync::{PoisonError, RwLock};

/// Handlers that take a database role that has no privileges on the inbox.
pub(super) static CHANGES_ROLE: HandlerSet = HandlerSet::new();

/// Handlers whose last call the worker failed to watch, as when the pooler is full. Until one is quick again, they run
/// without the server's lock timeout, or each slow call would run twice.
pub(super) static UNOBSERVED: HandlerSet = HandlerSet::new();

/// Handlers without `retention` whose consumer has had one, so that some of its keys may be pruned.
pub(super) static HAD_RETENTION: HandlerSet = HandlerSet::new();

pub(super) struct HandlerSet(RwLock<Vec<TypeId>>);

impl HandlerSet {
    const fn new() -> Self {
        Self(RwLock::new(Vec::new()))
    }

    pub(super) fn contains(&self, handler: TypeId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains(&handler)
    }

    pub(super) fn remove(&self, handler: TypeId) {
        if self.contains(handler) {
            self.0.write().unwrap_or_else(PoisonError::into_inner).retain(|other| *other != handler);
        }
    }

    pub(super) fn insert(&self, handler: TypeId) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).push(handler);
    }
}
