use super::JobHandler;
use crate::api::handler::Options;
use handstamp_core::format::Format;
use handstamp_core::key::KeySource;

/// The handler that `on_dead` names, with what its registration needs.
#[doc(hidden)]
pub struct FailureHandler {
    pub(crate) consumer: &'static str,
    pub(crate) path: fn() -> &'static str,
    pub(crate) key: KeySource,
    pub(crate) format: Option<Format>,
    pub(crate) options: Options,
}

impl FailureHandler {
    /// Describes `F`, which gets the payloads of `H`.
    ///
    /// # Panics
    /// At compile time, if `F` cannot run those jobs.
    pub const fn of<H: JobHandler, F: JobHandler<Payload = H::Payload>>() -> Self {
        assert!(!F::OPTIONS.is_request, "`on_dead` names a handler that answers requests, and runs no jobs");
        assert!(F::ON_DEAD.is_none(), "a handler that `on_dead` names cannot have `on_dead` itself");
        Self { consumer: F::CONSUMER, path: F::path, key: F::KEY, format: F::FORMAT, options: F::OPTIONS }
    }
}
