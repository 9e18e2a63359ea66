//! Claims a message's id in the table of the consumer that a handler replaces.
//!
//! The predecessor inserts the same row in the transaction of its own writes, so the table's unique index lets only one
//! of the two apply an event.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sqlx::{Pool, SqlStr};
use uuid::Uuid;

use super::call::caught;
use super::{Consumer, format};
use crate::api::{HandlerSpec, Store};
use crate::consumers::switches;
use crate::db::{ConsumerId, Rendered, within};
use crate::failure::{Condition, Failure, FailureKind, describe};
use crate::transaction::{HOUSEKEEPING, Transaction};
use handstamp_core::key::{Key, KeyShape};
use handstamp_core::message::{Message, Span};

/// One handler's claim in a predecessor's table.
#[derive(Debug)]
pub struct PredecessorClaim {
    /// The predecessor's Kafka group.
    pub group: Arc<str>,
    statement: SqlStr,
    has_ended: AtomicBool,
}

impl PredecessorClaim {
    pub fn new(group: Arc<str>, statement: SqlStr) -> Self {
        Self { group, statement, has_ended: AtomicBool::new(false) }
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

    /// Returns whether handlers still claim. This process learns of a switch's end when it starts, or loses the table.
    pub fn is_open(&self) -> bool {
        !self.has_ended.load(Ordering::Relaxed)
    }

    /// Opens the switch in the database, or learns that it has ended.
    pub async fn register<DB: Store>(&self, pool: &Pool<DB>, id: ConsumerId) -> Result<(), Failure> {
        let is_open = switches::open(pool, id, &self.group, self.statement.as_str()).await?;
        self.has_ended.store(!is_open, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether the table lacked the key's id.
    pub(super) async fn take<DB: Store>(
        &self,
        connection: &mut DB::Connection,
        key: &Key,
    ) -> Result<bool, Failure> {
        let Some(id) = key.plain_id() else {
            let text = format!(
                "event key {} is not text, so the predecessor's table cannot have it",
                key.readable()
            );
            return Err(Failure::new(FailureKind::Handler, text));
        };
        self.insert::<DB>(connection, &id).await.map_err(|error| match Condition::of(&error) {
            // Only this message's id does not fit the column.
            Some(Condition::InvalidData) => Failure::from_handler(error),
            Some(Condition::UndefinedObject) => Failure::environment(MISSING_TABLE, error),
            _ => Failure::environment("claiming an id in the predecessor's table", error),
        })
    }

    async fn insert<DB: Store>(&self, connection: &mut DB::Connection, id: &str) -> sqlx::Result<bool> {
        let mut arguments = DB::Arguments::default();
        DB::bind(&mut arguments, id).map_err(sqlx::Error::Encode)?;
        let statement = Rendered { text: self.statement.clone(), arguments, is_persistent: true };
        Ok(DB::execute(connection, statement).await? > 0)
    }
}

const MISSING_TABLE: &str = "the predecessor's table is missing or has changed: restore it, or end the switch with \
                             `handstamp consumers end-switch`";

/// Checks that the claim of each of one topic's handlers inserts a new id once, in a row of its own. Writes nothing.
pub async fn check_claims<DB: Store>(pool: &Pool<DB>, handlers: &[&Consumer<DB>]) -> Result<(), Failure> {
    let uuid = Uuid::now_v7();
    // The second id is for a column of numbers, or a short one.
    match check_with(pool, handlers, &uuid.to_string()).await? {
        Some((_, Some(Condition::InvalidData))) => {
            check_with(pool, handlers, &format!("-{}", 1 + uuid.as_u128() % 9_999_999)).await?
        }
        refusal => refusal,
    }
    .map_or(Ok(()), |(text, _)| Err(Failure::new(FailureKind::Configuration, text)))
}

/// Returns the first claim's fault, with the cause of its error if it had one.
async fn check_with<DB: Store>(
    pool: &Pool<DB>,
    handlers: &[&Consumer<DB>],
    id: &str,
) -> Result<Option<(String, Option<Condition>)>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let mut fault = None;
    for handler in handlers {
        let Some(claim) = handler.predecessor() else { continue };
        let connection = transaction.connection();
        let twice = async {
            Ok((claim.insert::<DB>(connection, id).await?, claim.insert::<DB>(connection, id).await?))
        };
        let (problem, condition) = match within(DB::STATEMENT_TIMEOUT, twice).await {
            Ok((true, false)) => continue,
            Ok((true, true)) => (REPEATS.to_owned(), None),
            Ok((false, _)) => (SKIPS.to_owned(), None),
            Err(error) => {
                let (text, condition) = (describe(&error), Condition::of(&error));
                let failure = Failure::environment("checking a predecessor's claim", error);
                if failure.is_locked() || failure.breaks_connection() {
                    return Err(failure);
                }
                (format!("failed: {text}. {FAILS}"), condition)
            }
        };
        fault = Some((
            format!("the claim of `{}` in its predecessor's table {problem}", handler.name()),
            condition,
        ));
        break;
    }
    transaction
        .rollback()
        .await
        .map_err(|error| Failure::environment("checking a predecessor's claim", error))?;
    Ok(fault)
}

const REPEATS: &str = "writes a known id again, so both consumers would apply each event: give the table a unique index \
                       on its id, and end the statement with `ON CONFLICT DO NOTHING`";
const SKIPS: &str = "inserts no row for a new id, so the handler would miss events. Each handler of a topic needs a row \
                     of its own; if the predecessor writes one for all its work, replace it with one handler";
const FAILS: &str = "It must insert the text `$1`, and end with `ON CONFLICT DO NOTHING`. If the table was dropped, run \
                     `handstamp consumers end-switch`";

/// Returns a message's id, quoted, and whether the predecessor's table has it, or `None` if the handler would not claim it. Writes
/// nothing.
pub async fn look_up<DB: Store>(
    pool: &Pool<DB>,
    handler: &Consumer<DB>,
    message: &Message,
) -> Result<Option<(String, bool)>, Failure> {
    let (spec, Some(claim)) = (handler.spec(), handler.predecessor()) else { return Ok(None) };
    let message = format::decode(spec.format, message).await?;
    let key = caught(|| spec.key.read(&message)).ok();
    let Some(key) = key.filter(|_| caught(|| spec.filter.matches(&message)) == Ok(true)) else {
        return Ok(None);
    };
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let is_new = claim.take::<DB>(transaction.connection(), &key).await;
    // A rollback that fails closes the connection, which rolls back as well.
    let _ = transaction.rollback().await;
    let id = key.plain_id().map_or_else(|| key.readable(), |id| format!("{id:?}"));
    match is_new {
        Err(failure) if failure.kind() != FailureKind::Handler => Err(failure),
        is_new => Ok(Some((id, matches!(is_new, Ok(false))))),
    }
}
