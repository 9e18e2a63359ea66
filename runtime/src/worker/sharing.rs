//! Refuses a handler whose messages share a transaction, if one of them would run under another's custom settings.

use sqlx::Pool;

use super::consumer::WorkerConsumer;
use crate::error::WorkerError;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::within;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::transaction::sharing::SettingReaders;

pub(super) async fn check<DB: Store>(
    pool: &Pool<DB>,
    consumers: &[WorkerConsumer<DB>],
) -> Result<(), WorkerError> {
    let handlers = consumers.iter().map(|consumer| &consumer.handler);
    let sharing: Vec<_> = handlers.filter(|handler| handler.waiting_batch_size() > 1).collect();
    if sharing.is_empty() {
        return Ok(());
    }
    let read = async { DB::setting_readers(&mut *pool.acquire().await?).await };
    let SettingReaders { policies, deferred_triggers } =
        within(DB::STATEMENT_TIMEOUT, read).await.map_err(|error| {
            WorkerError::startup(Failure::environment("reading row-security policies", error))
        })?;
    for handler in sharing {
        let cause = match (handler.spec().has_hook, policies.first(), deferred_triggers.first()) {
            (false, Some((table, setting)), _) => format!(
                "a row-security policy on {table} reads `{setting}`, which a message would inherit from the one before it; \
                 set it in an `around` hook, or set `batch = 1`"
            ),
            (true, _, Some(trigger)) => format!(
                "the deferred trigger {trigger} would run under the last message's custom settings; set `batch = 1`"
            ),
            _ => continue,
        };
        return Err(WorkerError::Configuration(format!(
            "the messages of consumer `{}` share a transaction, and {}",
            handler.name(),
            Escaped(cause)
        )));
    }
    Ok(())
}
