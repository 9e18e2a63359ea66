//! Claims a message's id in the table of the consumer that a handler replaces.
//!
//! The predecessor inserts the same row in the transaction of its own writes, so the table's unique index lets only one
//! of the two apply an event.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use sqlx::{Pool, SqlStr};

use super::call::caught;
use super::{Consumer, format};
use crate::api::{HandlerSpec, Store};
use crate::consumers::old_table::{OTHER_KEY, OldTable, is_unfit, probes};
use crate::consumers::switches::{self, Switch};
use crate::db::{ConsumerId, Syntax, within};
use crate::failure::{Condition, Failure, FailureKind, describe};
use crate::transaction::{HOUSEKEEPING, Transaction};
use handstamp_core::key::{Key, KeyShape};
use handstamp_core::message::{Message, Span};
use handstamp_flow::switch::{self, IdColumn};

const STEP: &str = "checking a predecessor's claim";

/// One handler's claim in a predecessor's table.
#[derive(Debug)]
pub struct PredecessorClaim {
    /// The predecessor's Kafka group.
    pub group: Arc<str>,
    table: OldTable,
    column: OnceLock<IdColumn>,
    is_open: AtomicBool,
    /// It stays set, because another version's statement may replace the stored one during a deploy.
    is_proved: AtomicBool,
    is_retired: AtomicBool,
}

/// An event's id, as its key spells it and, if that differs, as the producer does.
pub(super) struct Spellings {
    id: String,
    as_sent: Option<String>,
}

impl PredecessorClaim {
    pub fn new(group: Arc<str>, claim: SqlStr) -> Self {
        let (is_open, is_proved, is_retired) = Default::default();
        Self { group, table: OldTable { claim }, column: OnceLock::new(), is_open, is_proved, is_retired }
    }

    /// Returns why a handler cannot share a table with a predecessor, if it cannot.
    pub fn obstacle(spec: &HandlerSpec) -> Option<&'static str> {
        let (options, shape) = (&spec.options, KeyShape::of(&spec.key.to_string()));
        let is_id = matches!(shape, Some(KeyShape::Text | KeyShape::Uuid | KeyShape::Function));
        let obstacles = [
            (options.lease.is_some(), "its external call is outside the transaction"),
            (spec.records, "it takes `Effects` instead of a connection"),
            (spec.span == Span::Many, "it takes a `Vec` instead of one message"),
            (options.upsert, "`mode = upsert` keeps no ids"),
            (spec.versions.is_some(), "it would not know the versions that the predecessor applies"),
            (options.by_day, "`inbox = by_day` cannot import the predecessor's ids"),
            (!is_id, "its key is not one id; `key = with(…)` can build the predecessor's"),
        ];
        obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    /// Returns whether handlers still claim. They do until the switch has ended and the table accepts no id.
    pub fn is_active(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed)
    }

    /// Opens the switch in the database, unless it has ended, and learns whether to claim. Returns whether the table accepts ids.
    pub async fn register<DB: Store>(&self, pool: &Pool<DB>, id: ConsumerId) -> Result<bool, Failure> {
        // Read first, because any worker replaces the stored claim until then.
        let has_read = switches::has_read(pool, id).await?;
        let Switch { is_open, claim, .. } = switches::open(pool, id, &self.group, self.statement()).await?;
        self.is_proved.fetch_or(has_read && claim.as_deref() == Some(self.statement()), Ordering::Relaxed);
        self.is_open.store(is_open, Ordering::Relaxed);
        let accepts_ids = first_fault(pool, &[self]).await?.is_none();
        self.is_retired.store(!switch::claims(is_open, accepts_ids), Ordering::Relaxed);
        Ok(accepts_ids)
    }

    /// Opens an ended switch again, for another topic of the predecessor.
    pub async fn reopen<DB: Store>(&self, pool: &Pool<DB>, id: ConsumerId) -> Result<(), Failure> {
        self.is_open.store(true, Ordering::Relaxed);
        switches::reopen(pool, id).await
    }

    pub fn statement(&self) -> &str {
        self.table.claim.as_str()
    }

    /// Returns whether this statement is known to write the predecessor's rows.
    pub fn is_proved(&self) -> bool {
        self.is_proved.load(Ordering::Relaxed)
    }

    /// Records that this statement finds the ids that the predecessor committed last.
    pub async fn mark_proved<DB: Store>(&self, pool: &Pool<DB>, id: ConsumerId) -> Result<(), Failure> {
        switches::store_proved(pool, id, self.statement()).await?;
        self.is_proved.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn spellings(
        &self,
        spec: &HandlerSpec,
        message: &Message,
        key: &Key,
    ) -> Result<Spellings, Failure> {
        let refuse = |text: String| Failure::new(FailureKind::Handler, text);
        let not_text =
            || format!("event key {} is not text, so the predecessor's table cannot have it", key.readable());
        let id = key.plain_id().ok_or_else(|| refuse(not_text()))?;
        if let Some(stored) = self.column.get().and_then(|column| column.respelling(&id)) {
            return Err(refuse(format!(
                "the predecessor's table stores the id {id:?} as {stored:?}, {OTHER_KEY} `{}`, so a resend would \
                 apply twice after the switch. Make the two one key, with `key = uuid(…)` or a key function",
                spec.consumer
            )));
        }
        let source = Some(spec.key.as_sent()).filter(|source| !std::ptr::eq(*source, &raw const spec.key));
        let as_sent = source.and_then(|source| caught(|| source.read(message)).ok()?.plain_id());
        Ok(Spellings { as_sent: as_sent.filter(|as_sent| *as_sent != id), id })
    }

    /// Returns whether the table lacked the event's id.
    async fn take<DB: Store>(&self, connection: &mut DB::Connection, ids: &Spellings) -> sqlx::Result<bool> {
        self.table.insert_both::<DB>(connection, &ids.id, ids.as_sent.as_deref()).await
    }

    /// Returns `None` if the predecessor has applied the event, and otherwise the argument for [`Self::after_call`].
    ///
    /// A handler may have kept the old code's own insert, which must not find our row and skip the event. SQLite has one writer,
    /// so there the row waits until after the call. On PostgreSQL it excludes the predecessor, so such a handler is refused.
    pub(super) async fn before_call<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        ids: &Spellings,
    ) -> Result<Option<i64>, Failure> {
        // A retry or a stored message runs even while its topic is halted.
        if self.is_open.load(Ordering::Relaxed) && !self.is_proved() {
            return Err(Failure::new(FailureKind::Environment, UNPROVED));
        }
        let claim = async {
            match DB::SYNTAX {
                Syntax::Postgres if self.take::<DB>(connection, ids).await? => {
                    self.table.uses::<DB>(connection).await.map(Some)
                }
                Syntax::Postgres => Ok(None),
                Syntax::Sqlite => Ok(self
                    .table
                    .lacks::<DB>(connection, &ids.id, ids.as_sent.as_deref())
                    .await?
                    .then_some(0)),
            }
        };
        claim.await.map_err(failed)
    }

    pub(super) async fn after_call<DB: Store>(
        &self,
        spec: &HandlerSpec,
        connection: &mut DB::Connection,
        ids: &Spellings,
        uses: i64,
    ) -> Result<(), Failure> {
        let has_used = match DB::SYNTAX {
            Syntax::Postgres => self.table.uses::<DB>(connection).await.map(|now| now > uses),
            Syntax::Sqlite => self.take::<DB>(connection, ids).await.map(|_| false),
        };
        match has_used {
            Ok(false) => Ok(()),
            Ok(true) => Err(Failure::new(
                FailureKind::Configuration,
                format!("the handler {} {USES_TABLE}", spec.path),
            )),
            // The handler swallowed an error, which the guard reports.
            Err(error) if Condition::of(&error) == Some(Condition::TransactionAborted) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }
}

fn failed(error: sqlx::Error) -> Failure {
    match Condition::of(&error) {
        _ if is_unfit(&error) => Failure::new(
            FailureKind::Handler,
            format!("the predecessor's table refuses this event's id: {}", describe(&error)),
        ),
        Some(Condition::UndefinedObject) => Failure::environment(MISSING_TABLE, error),
        _ => Failure::environment("claiming an id in the predecessor's table", error),
    }
}

const MISSING_TABLE: &str = "the predecessor's table is missing or has changed: restore it, or end the switch with \
                             `handstamp consumers end-switch`";
const UNPROVED: &str = "no worker has proved this claim in the predecessor's table; `handstamp doctor` lists the halted partitions";
const USES_TABLE: &str = "uses its predecessor's table. The worker has already inserted the event's id there, so the old \
                          code's own check would skip every event: remove that insert or lookup from the handler";

/// Checks that the claim of each of one topic's handlers inserts a new id once, in a row of its own, and that another
/// transaction waits for it. Writes nothing.
pub async fn check_claims<DB: Store>(pool: &Pool<DB>, handlers: &[&Consumer<DB>]) -> Result<(), Failure> {
    let (names, claims): (Vec<_>, Vec<_>) =
        handlers.iter().filter_map(|handler| Some((handler.name(), handler.predecessor()?))).unzip();
    let fault = match first_fault(pool, &claims).await? {
        None => first_race(pool, &claims).await?.map(|index| (index, RACES.to_owned())),
        fault => fault,
    };
    fault.map_or(Ok(()), |(index, problem)| {
        let text = format!("the claim of `{}` in its predecessor's table {problem}", names[index]);
        Err(Failure::new(FailureKind::Configuration, text))
    })
}

/// Returns the index of the first claim that cannot work beside the others, and why.
async fn first_fault<DB: Store>(
    pool: &Pool<DB>,
    claims: &[&PredecessorClaim],
) -> Result<Option<(usize, String)>, Failure> {
    let (mut transaction, ids) = (Transaction::begin(pool, HOUSEKEEPING).await?, probes());
    let connection = transaction.connection();
    let mut fault = None;
    for (index, claim) in claims.iter().enumerate() {
        let problem = match within(DB::STATEMENT_TIMEOUT, claim.table.probe::<DB>(connection, &ids)).await {
            Ok((true, false, column)) => {
                claim.column.get_or_init(|| column);
                continue;
            }
            Ok((true, true, _)) => REPEATS.to_owned(),
            Ok((false, ..)) => SKIPS.to_owned(),
            Err(error) => {
                let text = describe(&error);
                let failure = Failure::environment(STEP, error);
                if failure.is_locked() || failure.breaks_connection() {
                    return Err(failure);
                }
                format!("failed: {text}. {FAILS}")
            }
        };
        fault = Some((index, problem));
        break;
    }
    transaction.rollback().await.map(|()| fault).map_err(|error| Failure::environment(STEP, error))
}

/// Returns the index of the first claim of an open switch that two transactions can make at once. SQLite has one writer.
async fn first_race<DB: Store>(
    pool: &Pool<DB>,
    claims: &[&PredecessorClaim],
) -> Result<Option<usize>, Failure> {
    for (index, claim) in claims.iter().enumerate() {
        if DB::WRITERS > 1
            && claim.is_open.load(Ordering::Relaxed)
            && !claim.table.excludes_others(pool).await?
        {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

const RACES: &str = "does not wait for another transaction with the same id, so both consumers could apply an event at once: \
                     give the table a unique index on its id, and end the statement with `ON CONFLICT DO NOTHING`";
const REPEATS: &str = "writes a known id again, so both consumers would apply each event: give the table a unique index \
                       on its id, and end the statement with `ON CONFLICT DO NOTHING`";
const SKIPS: &str = "inserts no row for a new id, so the handler would miss events. Each handler of a topic needs a row \
                     of its own; if the predecessor writes one for all its work, replace it with one handler";
const FAILS: &str = "It must insert the text `$1`, and end with `ON CONFLICT DO NOTHING`. If the table was dropped, run \
                     `handstamp consumers end-switch`";

/// Returns a message's id, quoted, and whether the predecessor's table has it, or `None` if the handler would not claim it. Writes
/// nothing. Fails with `Handler` if the table and the key disagree on the id.
pub async fn look_up<DB: Store>(
    pool: &Pool<DB>,
    handler: &Consumer<DB>,
    message: &Message,
) -> Result<Option<(String, bool)>, Failure> {
    let (spec, Some(claim)) = (handler.spec(), handler.predecessor()) else { return Ok(None) };
    let message = format::decode(spec.format, message).await?;
    let key = caught(|| spec.key.read(&message)).ok().filter(|key| key.plain_id().is_some());
    let Some(key) = key.filter(|_| caught(|| spec.filter.matches(&message)) == Ok(true)) else {
        return Ok(None);
    };
    let ids = claim.spellings(spec, &message, &key)?;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let is_new = claim.take::<DB>(transaction.connection(), &ids).await;
    // A rollback that fails closes the connection, which rolls back as well.
    let _ = transaction.rollback().await;
    match is_new {
        Ok(is_new) => Ok(Some((format!("{:?}", ids.id.chars().take(100).collect::<String>()), !is_new))),
        // The predecessor could not store it either.
        Err(error) if is_unfit(&error) => Ok(None),
        Err(error) => Err(failed(error)),
    }
}
