use clap::Args;
use serde_json::json;
use sqlx::Pool;

use super::format::{document, not_found};
use crate::details::Details;
use crate::error::CliError;
use crate::printable::{lossless, lossless_headers};
use crate::utc::utc;
use crate::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox;
use handstamp_inbox::outbox::admin::OutboxFilter;

/// Show an event's state, error, message key, headers and payload
#[derive(Debug, Args)]
pub(crate) struct ShowEvent {
    /// Row ID, from `outbox list`
    id: i64,
    /// Do not truncate long values
    #[arg(long)]
    full: bool,
    /// Print complete values as JSON, with binary data in hexadecimal
    #[arg(long)]
    json: bool,
}

impl database::Command for ShowEvent {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { id, full, json } = self;
        let filter = OutboxFilter { ids: vec![id], ..OutboxFilter::default() };
        let entry = outbox::admin::list(pool, &filter, 1).await?.pop().ok_or_else(|| not_found(id))?;
        let (headers, payload) = outbox::admin::content(pool, id).await?.ok_or_else(|| not_found(id))?;
        if json {
            let mut document = document(&entry);
            document["headers"] = lossless_headers(&headers);
            document["payload"] = json!(payload.as_deref().map(lossless));
            return output::json(&document);
        }
        let title = format!("outbox event {id} of `{}`, {}", entry.consumer, entry.state());
        let mut details = Details::new(title, full);
        details.field("via", &entry.destination);
        details.field("topic", &entry.topic);
        details.field("event id", &entry.event_id);
        details.field("written", utc(entry.written_at));
        if let Some(blocker) = entry.blocked_by {
            details.field("blocked by", format!("event {blocker}"));
        } else if let Some(retry_at) = entry.retry_at {
            details.field("next retry", utc(retry_at));
        }
        if let Some(error) = &entry.error {
            details.field("error", error);
        }
        output::text(details.finish(entry.key.as_deref(), &headers, payload.as_deref()))
    }
}
