//! Reports what a driver does.

pub(super) mod access;
pub(super) mod log;
