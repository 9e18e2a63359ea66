//! What a worker decides about the external calls that it runs.

use futures_util::future::BoxFuture;

/// The worker that runs a handler's calls. `apply` and webhooks have none, because their callers decide when to call.
pub trait CallSupervisor: Send + Sync {
    /// Completes once no further call may start. Running calls continue.
    fn stopping(&self) -> BoxFuture<'static, ()>;
}
