//! What operators do with messages that have failed: list, replay, correct, drop, copy and erase them.

pub mod bulk_replay;
pub mod copies;
pub mod corrections;
pub mod crashes;
pub mod erasure;
pub mod failure_jobs;
pub(crate) mod final_answers;
pub mod held_keys;
pub mod replay_plan;
pub mod replays;
pub mod rereads;
pub mod search;
pub mod sequences;
pub mod unattended;

use sqlx::Pool;

use crate::db::{Fragments, Timed as _, acquire, expand, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::TransactionStore;
use crate::waiting::tenants::{self, OF_TENANT};
use crate::waiting::{ROW, WaitingRow};

/// Whether a [`Selection`] matches the row `d` of the consumer `c`, except for its `closed` field.
const SELECTION: Fragments = &[(
    "is_selected",
    "(:ids::int8[] = {empty} OR d.id {in :ids}) AND (:consumer::text IS NULL OR c.name = :consumer)
     AND (d.reason = :reason OR :reason::text IS NULL AND (d.reason <> 'stored' OR :ids <> {empty}))
     AND (:topic::text IS NULL OR coalesce(d.topic, d.source) = :topic) AND {is_of_tenant}",
)];

/// Selects the dead letters that match every field that is set. Stored messages match only when selected by id or
/// reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Dead letter ids. Empty matches any.
    pub letters: Vec<i64>,
    /// Their consumer.
    pub consumer: Option<String>,
    /// Why they were parked.
    pub reason: Option<String>,
    /// Their topic.
    pub topic: Option<String>,
    /// Their tenant.
    pub tenant: Option<String>,
    /// Whether to include closed dead letters.
    pub closed: bool,
}

/// Lists the newest dead letters, optionally of one consumer. Includes closed ones only if `closed` is set.
pub async fn list<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    closed: bool,
    limit: u32,
) -> Result<Vec<WaitingRow>, Failure> {
    let consumer = consumer.map(str::to_owned);
    select(pool, &Selection { consumer, closed, ..Selection::default() }, limit).await
}

/// Returns the newest dead letters that match a selection.
pub async fn select<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    limit: u32,
) -> Result<Vec<WaitingRow>, Failure> {
    fetch(pool, expand!(SELECT, ROW, SELECTION, OF_TENANT, &[("select", "{select_rows}")]), selection, limit)
        .await
}

/// Like [`select`], but reads only the first [`SUMMARY_BYTES`](crate::waiting::SUMMARY_BYTES) of each payload.
pub async fn summaries<DB: TransactionStore>(
    pool: &Pool<DB>,
    selection: &Selection,
    limit: u32,
) -> Result<Vec<WaitingRow>, Failure> {
    fetch(
        pool,
        expand!(SELECT, ROW, SELECTION, OF_TENANT, &[("select", "{select_summaries}")]),
        selection,
        limit,
    )
    .await
}

const SELECT: &str = "
    -- :ids, :consumer, :reason, :topic, :closed, :limit, :tenant, :named_tenant
    {select} WHERE {is_selected} AND (:closed OR d.closed_at IS NULL) ORDER BY d.id DESC LIMIT :limit";

async fn fetch<DB: TransactionStore>(
    pool: &Pool<DB>,
    text: &'static str,
    selection: &Selection,
    limit: u32,
) -> Result<Vec<WaitingRow>, Failure> {
    let (tenant, named_tenant) = tenants::filter(selection.tenant.as_deref());
    sql(text)
        .bind_list(&selection.letters)
        .bind(&selection.consumer)
        .bind(&selection.reason)
        .bind(&selection.topic)
        .bind(selection.closed)
        .bind(i64::from(limit))
        .bind(tenant)
        .bind(named_tenant)
        .fetch_all(&mut *acquire(pool).await?)
        .timed::<DB>("reading the dead letters")
        .await
}

/// Looks up a dead letter by id.
///
/// # Errors
/// `Configuration` if it does not exist; `Environment`.
pub async fn show<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<WaitingRow, Failure> {
    let letter: Option<WaitingRow> = sql(expand!("{select_rows} WHERE d.id = $1", ROW))
        .bind(id)
        .fetch_optional(&mut *acquire(pool).await?)
        .timed::<DB>("reading the dead letters")
        .await?;
    letter.ok_or_else(|| {
        let text = format!("there is no dead letter {id}; `handstamp dlq list` shows them");
        Failure::new(FailureKind::Configuration, text)
    })
}
