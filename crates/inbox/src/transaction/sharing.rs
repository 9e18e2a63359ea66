//! The statements that make it safe for messages to share a transaction.

use std::time::Duration;

use super::claim::ClaimStore;

/// What a batch learns before its first handler statement.
#[derive(Clone, Copy, Debug)]
pub struct BatchStart {
    /// How long it may keep calling handlers.
    pub budget: Duration,
    /// Whether a peer has fallen back to single messages.
    pub saw_fallback: bool,
    /// Whether a guard with progress can replace the last inspection, because no trigger runs at COMMIT.
    pub guard_inspects: bool,
}

/// The state of a batch's transaction after a handler call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inspection {
    /// Whether the handler ended the transaction.
    pub ended: bool,
    /// Transaction-scoped state that the handler changed.
    pub changed: Option<&'static str>,
    /// How many subtransactions have written, if the server tells.
    pub subtransactions: Option<u32>,
}

/// The database objects whose result depends on custom settings.
#[derive(Debug, Default)]
pub struct SettingReaders {
    /// Each table whose row-security policies read one, and that setting.
    pub policies: Vec<(String, String)>,
    pub deferred_triggers: Vec<String>,
}

/// The SQL for shared transactions.
pub trait SharingStore: ClaimStore {
    /// Finds what reads custom settings for the current role. No check can see a handler change them.
    fn setting_readers(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<SettingReaders>> + Send;

    /// Waits for the consumer's lock for serial mode, which lasts until the transaction ends.
    fn lock_serial_mode(
        connection: &mut Self::Connection,
        consumer: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Makes the transaction yield quickly in a lock conflict.
    fn enter_batch(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        consumer: &str,
    ) -> impl Future<Output = sqlx::Result<BatchStart>> + Send;

    /// Makes the last inspection, or else the guard, fail if a savepoint is still defined.
    fn refuse_savepoints(mark: &mut Self::Mark);

    /// Compares the transaction with its state at [`Self::enter_batch`]. The last inspection also runs deferred triggers.
    fn inspect_batch(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        is_last: bool,
    ) -> impl Future<Output = sqlx::Result<Inspection>> + Send;
}
