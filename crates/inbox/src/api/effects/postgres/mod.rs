//! Records handlers' statements, and runs those of many messages in two round trips.

mod arguments;
mod block;
mod statement;

use serde::Serialize;
use sqlx::postgres::PgArguments;
use sqlx::{PgConnection, Postgres, SqlSafeStr, SqlStr};

pub use self::arguments::EffectArguments;
use self::arguments::Recorded;
use self::block::Block;
use super::{Call, EffectsStore, PendingOutput};
use crate::api::follow_up::{Job, RecordedStep, Timer};
use crate::api::{Access, Inbox};
use crate::failure::{Failure, FailureKind, UnexpectedRows};
use crate::timers::TimerName;
use handstamp_core::record::Record;

/// Up to this many statements are sent individually, because a block would save no round trips.
const FEW: usize = 2;

/// Records a handler's statements, which run after it returns. A write-only handler takes this instead of a connection.
///
/// ```
/// use handstamp::{BoxError, Effects, Json, idempotent};
///
/// #[derive(serde::Deserialize)]
/// struct Deposit {
///     account_id: i64,
///     amount: i64,
/// }
///
/// #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
/// fn credit(Json(d): Json<Deposit>, fx: &mut Effects) -> Result<(), BoxError> {
///     fx.execute("UPDATE accounts SET balance = balance + $1 WHERE id = $2", (d.amount, d.account_id))
///         .expect_rows(1);
///     Ok(())
/// }
///
/// // Without a database:
/// let mut fx = Effects::new();
/// credit(Json(Deposit { account_id: 7, amount: 100 }), &mut fx).unwrap();
/// let [update] = fx.recorded() else { panic!("one statement") };
/// assert_eq!(update.arguments(), Some(&(100_i64, 7_i64)));
/// ```
///
/// The statements run in the inbox transaction, in the order recorded, after the handler returns `Ok`. Those of all
/// messages in a transaction are sent together and run in one `DO` block, which takes two round trips regardless of
/// their number. A handler therefore never sees a statement's result, and a failed statement fails the message. A
/// handler that reads must take a connection instead.
///
/// `INSERT`, `UPDATE`, `DELETE`, `MERGE` and `SELECT` (of a function that writes) can be combined. All statements of
/// the transaction are sent individually if any is of another kind, has `RETURNING` or has a backslash in a plain
/// string, or if there are more than 16 distinct ones. `pg_stat_statements` shows statements inside a block only with
/// `track = all`.
#[derive(Debug, Default)]
pub struct Effects {
    recorded: Vec<Effect>,
    /// How many statements earlier calls recorded.
    call_start: usize,
    call: Call,
    output: PendingOutput,
}

impl Effects {
    /// Creates an empty `Effects`, for unit tests of a handler.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty `Effects`, for unit tests of a handler that reads [`call`](Self::call).
    #[must_use]
    pub fn for_call(call: Call) -> Self {
        Self { call, ..Self::default() }
    }

    /// Returns the message's idempotency key and attempt number.
    #[must_use]
    pub fn call(&self) -> &Call {
        &self.call
    }

    /// Records one statement, with a value for each of `$1`, `$2`, … in a tuple.
    pub fn execute(&mut self, sql: impl SqlSafeStr, arguments: impl EffectArguments) -> &mut Effect {
        let effect = Effect { sql: sql.into_sql_str(), arguments: Box::new(arguments), rows: None };
        let index = self.recorded.len();
        self.recorded.push(effect);
        &mut self.recorded[index]
    }

    /// Stores a result for callers that resubmit this message. Read it with `stored_result`.
    ///
    /// A second result replaces the first. A batch's results are written together.
    ///
    /// # Errors
    /// Fails if `result` cannot be serialized as JSON.
    pub fn store_result(&mut self, result: &impl Serialize) -> Result<(), serde_json::Error> {
        self.output.result = Some(serde_json::to_string(result)?);
        Ok(())
    }

    /// Publishes an event if and only if this message's transaction commits, like [`Inbox::publish`]. A batch's events
    /// are written together.
    ///
    /// ```
    /// use handstamp::{BoxError, Effects, EventId, Record, idempotent};
    ///
    /// #[idempotent(consumer = "charges", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry)]
    /// async fn charge(EventId(order): EventId, fx: &mut Effects) -> Result<(), BoxError> {
    ///     // … ask the provider …
    ///     fx.publish(Record::to("orders.paid").key(order));
    ///     Ok(())
    /// }
    /// ```
    pub fn publish(&mut self, record: Record) {
        self.output.records.push(record);
    }

    /// Records a job, as for [`Inbox::submit`].
    pub fn submit(&mut self, job: Job) {
        self.output.steps.push(RecordedStep::write(job));
    }

    /// Records a timer, as for [`Inbox::schedule`].
    pub fn schedule(&mut self, timer: Timer) {
        self.output.steps.push(RecordedStep::write(timer));
    }

    /// Records the cancellation of a timer, as for [`Inbox::cancel_timer`].
    pub fn cancel_timer(&mut self, timer: TimerName) {
        self.output.steps.push(RecordedStep::Cancel(timer));
    }

    /// Returns the events to publish, in order.
    #[must_use]
    pub fn published(&self) -> &[Record] {
        &self.output.records
    }

    /// Returns the submitted jobs, in order.
    ///
    /// ```
    /// use std::time::Duration;
    /// use handstamp::{Effects, Job, Timer, TimerName};
    ///
    /// let reminder = Timer::after(Duration::from_secs(90), Job::untyped("reminders", &7));
    /// let mut fx = Effects::new();
    /// fx.submit(Job::untyped("invoices", &7));
    /// fx.schedule(reminder.clone());
    /// fx.cancel_timer(TimerName::untyped_job("expiries", "7"));
    ///
    /// assert_eq!(fx.jobs(), [Job::untyped("invoices", &7)]);
    /// assert_eq!(fx.timers(), [reminder]);
    /// assert_eq!(fx.cancelled_timers(), [TimerName::untyped_job("expiries", "7")]);
    /// ```
    #[must_use]
    pub fn jobs(&self) -> Vec<Job> {
        self.output.steps.iter().filter_map(RecordedStep::job).collect()
    }

    /// Returns the scheduled timers in order, including any that a later call replaces or cancels.
    #[must_use]
    pub fn timers(&self) -> Vec<Timer> {
        self.output.steps.iter().filter_map(RecordedStep::timer).collect()
    }

    /// Returns the names of the cancelled timers, in order.
    #[must_use]
    pub fn cancelled_timers(&self) -> Vec<TimerName> {
        self.output.steps.iter().filter_map(RecordedStep::cancelled_timer).collect()
    }

    /// Returns the recorded statements, in order.
    #[must_use]
    pub fn recorded(&self) -> &[Effect] {
        &self.recorded
    }
}

/// One recorded statement.
#[derive(Debug)]
pub struct Effect {
    sql: SqlStr,
    arguments: Box<dyn Recorded>,
    rows: Option<u64>,
}

impl Effect {
    /// Fails the message, as if its handler had failed, unless the statement affects exactly `rows` rows. Without this,
    /// an `UPDATE` that matches no row succeeds.
    pub fn expect_rows(&mut self, rows: u64) {
        self.rows = Some(rows);
    }

    /// Returns the SQL text.
    #[must_use]
    pub fn sql(&self) -> &str {
        self.sql.as_str()
    }

    /// Returns the arguments if they have type `A`.
    #[must_use]
    pub fn arguments<A: EffectArguments>(&self) -> Option<&A> {
        self.arguments.as_any().downcast_ref()
    }

    /// Returns the row count set by `expect_rows`, if any.
    #[must_use]
    pub fn expected_rows(&self) -> Option<u64> {
        self.rows
    }
}

impl Access for Effects {
    type Database = Postgres;

    const RECORDS: bool = true;

    const PUBLISHES: bool = true;

    fn of(inbox: &mut Inbox<Postgres>) -> &mut Self {
        inbox.effects()
    }

    fn recording(effects: &mut Self) -> Option<&mut Self> {
        Some(effects)
    }
}

impl EffectsStore for Postgres {
    type Effects = Effects;

    fn set_call(effects: &mut Effects, call: Call) {
        effects.call = call;
        effects.call_start = effects.recorded.len();
    }

    fn discard_call(effects: &mut Effects) {
        effects.recorded.truncate(effects.call_start);
        effects.output = PendingOutput::default();
    }

    fn take_output(effects: &mut Effects) -> PendingOutput {
        std::mem::take(&mut effects.output)
    }

    fn has_statements(effects: &Effects) -> bool {
        !effects.recorded.is_empty()
    }

    fn only_write_rows(effects: &Effects) -> bool {
        effects.recorded.iter().all(|effect| {
            statement::Statement::parse(effect.sql(), effect.arguments.count())
                .is_some_and(|parsed| parsed.opening.is_empty())
                && !effect.sql().to_ascii_lowercase().contains("set_config")
        })
    }

    async fn write_effects(connection: &mut PgConnection, effects: &[&Effects]) -> Result<(), Failure> {
        let recorded: Vec<_> = effects.iter().flat_map(|effects| &effects.recorded).collect();
        if recorded.len() > FEW
            && let Some(block) = Block::of(recorded.clone())
        {
            return block.run(connection).await;
        }
        for effect in recorded {
            run(connection, effect).await?;
        }
        Ok(())
    }
}

/// Runs one statement by itself.
async fn run(connection: &mut PgConnection, effect: &Effect) -> Result<(), Failure> {
    let mut arguments = PgArguments::default();
    effect.arguments.bind(&mut arguments).map_err(unbound)?;
    let done = sqlx::query_with(effect.sql.clone(), arguments).execute(connection).await;
    let refused = |source| Failure::from_handler(StatementError::This { sql: effect.sql.clone(), source });
    let affected = done.map_err(refused)?.rows_affected();
    match effect.rows {
        Some(expected) if expected != affected => {
            let text = format!("{}: affected {affected} rows instead of {expected}", effect.sql());
            Err(Failure::new(FailureKind::Handler, UnexpectedRows(text)))
        }
        _ => Ok(()),
    }
}

/// A statement that the server refused.
#[derive(Debug, thiserror::Error)]
enum StatementError {
    #[error("{}: {source}", sql.as_str())]
    This { sql: SqlStr, source: sqlx::Error },
    /// A statement in a block failed. The server does not report which one.
    #[error("one of {statements} recorded statements: {source}")]
    OneOf { statements: usize, source: sqlx::Error },
}

/// Converts an argument encoding error into a handler failure.
fn unbound(error: sqlx::error::BoxDynError) -> Failure {
    Failure::from_handler(sqlx::Error::Encode(error))
}
