//! Warns about database settings that make batches unsafe.

use sqlx::Pool;
use tracing::warn;

use handstamp_inbox::api::Store;
use handstamp_inbox::db::within;

/// Warns if row-security policies read settings that can leak between the messages of these consumers' batches.
pub async fn check_row_security<DB: Store>(pool: &Pool<DB>, consumers: &[&str]) {
    if consumers.is_empty() {
        return;
    }
    match within(DB::STATEMENT_TIMEOUT, async { DB::policy_settings(&mut *pool.acquire().await?).await })
        .await
    {
        Ok(settings) if settings.is_empty() => {}
        Ok(settings) => warn!(
            consumers = consumers.join(", "),
            "row-security policies read {}, and a message inherits such settings from the previous message of its \
             batch. Set them at the start of every handler call, as an `around` hook does, or set `batch = 1`",
            settings.join(", ")
        ),
        Err(error) => warn!("failed to check row-security policies for custom settings: {error}"),
    }
}

/// Warns if deferred triggers could run under the settings that a hook made for another message.
pub async fn check_deferred_triggers<DB: Store>(pool: &Pool<DB>, consumers: &[&str]) {
    if consumers.is_empty() {
        return;
    }
    match within(DB::STATEMENT_TIMEOUT, async {
        DB::has_deferred_triggers(&mut *pool.acquire().await?).await
    })
    .await
    {
        Ok(false) => {}
        Ok(true) => warn!(
            consumers = consumers.join(", "),
            "the database has deferred triggers, which see the settings that the `around` hook made for the last \
             message of a batch. If one reads such a setting, such as the tenant, set `batch = 1`"
        ),
        Err(error) => warn!("failed to look for deferred triggers: {error}"),
    }
}
