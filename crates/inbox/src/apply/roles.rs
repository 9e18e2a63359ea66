//! Tracks which handlers take a database role that has no privileges on the inbox.
//!
//! The list is global because `apply` keeps no state between calls.

use std::any::TypeId;
use std::sync::{PoisonError, RwLock};

static HANDLERS: RwLock<Vec<TypeId>> = RwLock::new(Vec::new());

pub(super) fn changes_role(handler: TypeId) -> bool {
    HANDLERS.read().unwrap_or_else(PoisonError::into_inner).contains(&handler)
}

pub(super) fn note_role_change(handler: TypeId) {
    HANDLERS.write().unwrap_or_else(PoisonError::into_inner).push(handler);
}
