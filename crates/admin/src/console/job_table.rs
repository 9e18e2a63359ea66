//! The table of jobs in a list or a preview.

use maud::{Html, html};
use sqlx::Pool;

use super::contents::excerpt;
use super::format::{RelativeTime, count, prose};
use crate::dlq::{LetterStates, attempts, last_error, state_badge};
use crate::printable::{error_within, one_line, printable};
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::jobs::search::{self, JobLocation};
use handstamp_inbox::keys::key_names;

/// The most characters of a payload.
const PAYLOAD_WIDTH: usize = 80;
/// The most characters of an error.
const ERROR_WIDTH: usize = 200;

pub(super) async fn load<DB: Store>(pool: &Pool<DB>, locations: &[JobLocation]) -> Result<Html, Failure> {
    if locations.is_empty() {
        return Ok(Html::default());
    }
    let (rows, delayed) = search::read(pool, locations).await?;
    let states = LetterStates::load(pool, rows.iter().map(|job| job.id).collect()).await?;
    Ok(html! {
        div.card.scroll { table.stacked.jobs {
            thead { tr { @for name in ["Job id", "Consumer", "Key", "Payload", "State", "Failures"] { th { (name) } } } }
            tbody {
                @for job in &rows { tr {
                    td {
                        a href={ "/jobs/" (job.id) } { (excerpt(job.job_id().unwrap_or("erased").as_bytes())) }
                        div.muted { "row " (job.id) " · " (RelativeTime(job.parked_at)) }
                    }
                    (contents(&job.consumer, job.message_key.as_deref(), job.payload.as_deref()))
                    td data-label="State" {
                        (states.describe_job(job))
                        @if job.failure_job.is_some() { ", has a failure job" }
                    }
                    (failures(attempts(job), last_error(job)))
                } }
                @for job in &delayed { tr {
                    td { a href={ "/timers/" (job.timer) } { (excerpt(job.id.as_bytes())) } div.muted { "delayed" } }
                    (contents(&job.consumer, job.key.as_deref(), job.payload.as_deref()))
                    td data-label="State" { (state_badge(job.state.as_str())) " due " (RelativeTime(job.due_ms.div_euclid(1000))) }
                    (failures(job.attempts, ""))
                } }
            }
        } }
    })
}

fn contents(consumer: &str, key: Option<&[u8]>, payload: Option<&[u8]>) -> Html {
    html! {
        td data-label="Consumer" { (consumer) }
        td data-label="Key" { @if let Some(key) = key { (excerpt(key_names::name(key).as_bytes())) } }
        td data-label="Payload" { @if let Some(payload) = payload { code { (one_line(&printable(payload), PAYLOAD_WIDTH)) } } }
    }
}

fn failures(attempts: i32, error: &str) -> Html {
    html! {
        td data-label="Failures" { (prose(&error_within(error, ERROR_WIDTH))) @if attempts > 0 { div.muted { (count(attempts, "attempt")) } } }
    }
}
