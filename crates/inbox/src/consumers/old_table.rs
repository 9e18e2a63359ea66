//! A predecessor's table of ids. Its one description is the claim, from whose effects this learns the rest.

use std::collections::BTreeSet;

use sqlx::error::DatabaseError;
use sqlx::{AssertSqlSafe, Column as _, Pool, SqlSafeStr as _, SqlStr};
use uuid::Uuid;

use crate::db::{ConsumerId, Dialect, Rendered, Row, Timed as _, acquire, sql, within};
use crate::failure::{Condition, Failure, FailureKind, describe};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::switch::IdColumn;

const STEP: &str = "reading the predecessor's table";

/// Part of the error of a message whose id the table spells differently.
pub(crate) const OTHER_KEY: &str = "which is another key of";

/// Returns whether a consumer has parked such a message. An import would not keep it from applying twice.
pub async fn has_respelled_ids<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    sql("SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND closed_at IS NULL AND error LIKE $2)")
        .bind(consumer.0)
        .bind(format!("%{OTHER_KEY}%"))
        .fetch_one(&mut *acquire(pool).await?)
        .timed_by(HOUSEKEEPING, "reading the dead letters")
        .await
}

/// The table that a claim inserts into.
#[derive(Clone, Debug)]
pub struct OldTable {
    pub(crate) claim: SqlStr,
}

/// Returns ids that no table has, for a column of text or UUIDs, and for one of numbers or short text.
pub(crate) fn probes() -> [String; 2] {
    let uuid = Uuid::now_v7();
    [uuid.to_string(), format!("-{}", 1 + uuid.as_u128() % 999_999)]
}

/// Returns whether an error is about one id, and not about the table.
pub(crate) fn is_unfit(error: &sqlx::Error) -> bool {
    matches!(
        Condition::of(error),
        Some(Condition::InvalidData | Condition::CheckViolation | Condition::LimitExceeded)
    )
}

fn with_id<DB: Dialect>(
    text: SqlStr,
    id: &str,
    is_persistent: bool,
) -> sqlx::Result<Rendered<DB::Arguments>> {
    let mut arguments = DB::Arguments::default();
    DB::bind(&mut arguments, id).map_err(sqlx::Error::Encode)?;
    Ok(Rendered { text, arguments, is_persistent })
}

impl OldTable {
    pub fn new(claim: impl Into<String>) -> Self {
        Self { claim: AssertSqlSafe(claim.into()).into_sql_str() }
    }

    /// Returns the name that follows `INTO`, as it is written.
    fn name(&self) -> Option<&str> {
        let code = self.claim.as_str().lines().filter_map(|line| line.split("--").next());
        let words = code.flat_map(|line| line.split(|char: char| char.is_whitespace() || char == '('));
        words.filter(|word| !word.is_empty()).skip_while(|word| !word.eq_ignore_ascii_case("into")).nth(1)
    }

    /// Returns whether the table lacked the id.
    pub(crate) async fn insert<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        id: &str,
    ) -> sqlx::Result<bool> {
        Ok(DB::execute(connection, with_id::<DB>(self.claim.clone(), id, true)?).await? > 0)
    }

    /// Inserts a key's id, and also the producer's spelling of it, because the predecessor may write either. Returns whether the
    /// table lacked both.
    pub(crate) async fn insert_both<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        id: &str,
        as_sent: Option<&str>,
    ) -> sqlx::Result<bool> {
        let Some(as_sent) = as_sent else { return self.insert::<DB>(connection, id).await };
        DB::run_script(connection, "SAVEPOINT predecessor_spelling").await?;
        let mut is_new = self.insert::<DB>(connection, id).await?;
        if is_new {
            // After a conflict, only the other order shows whether the row is ours, as in a column that ignores the spelling.
            let alone = match self.insert::<DB>(connection, as_sent).await {
                Ok(true) => None,
                Ok(false) => Some(as_sent),
                Err(error) if is_unfit(&error) => Some(id),
                Err(error) => return Err(error),
            };
            if let Some(alone) = alone {
                DB::run_script(connection, "ROLLBACK TO predecessor_spelling").await?;
                is_new = self.insert::<DB>(connection, alone).await?;
            }
        }
        DB::run_script(connection, "RELEASE predecessor_spelling").await.map(|()| is_new)
    }

    /// Returns what [`Self::insert_both`] would, and writes nothing.
    pub(crate) async fn lacks<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        id: &str,
        as_sent: Option<&str>,
    ) -> sqlx::Result<bool> {
        DB::run_script(connection, "SAVEPOINT predecessor_lookup").await?;
        let is_new = self.insert_both::<DB>(connection, id, as_sent).await;
        DB::run_script(connection, "ROLLBACK TO predecessor_lookup; RELEASE predecessor_lookup").await?;
        is_new
    }

    /// Inserts the first of the [`probes`] that fits, twice. Returns whether each insert wrote a row, and how the table compares ids.
    pub(crate) async fn probe<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        [uuid, number]: &[String; 2],
    ) -> sqlx::Result<(bool, bool, IdColumn)> {
        let (id, respelled, column) = match self.lacks::<DB>(connection, uuid, None).await {
            Err(error) if is_unfit(&error) => (number, number.replace('-', "-0"), IdColumn::Number),
            _ => (uuid, uuid.replace('-', "").to_uppercase(), IdColumn::Uuid),
        };
        let (first, second) =
            (self.insert::<DB>(connection, id).await?, self.insert::<DB>(connection, id).await?);
        let is_same = matches!(self.lacks::<DB>(connection, &respelled, None).await, Ok(false));
        Ok((first, second, if is_same { column } else { IdColumn::Text }))
    }

    /// Returns whether a second PostgreSQL transaction waits for one that has claimed the same id. Writes nothing.
    pub(crate) async fn excludes_others<DB: TransactionStore>(
        &self,
        pool: &Pool<DB>,
    ) -> Result<bool, Failure> {
        let (mut first, [uuid, number]) = (Transaction::begin(pool, HOUSEKEEPING).await?, probes());
        let hold = async {
            let fits =
                !self.lacks::<DB>(first.connection(), &uuid, None).await.is_err_and(|error| is_unfit(&error));
            let id = if fits { uuid } else { number };
            self.insert::<DB>(first.connection(), &id).await.map(|_| id)
        };
        let id = hold.timed::<DB>(STEP).await?;
        let mut second = Transaction::begin(pool, HOUSEKEEPING).await?;
        DB::run_script(second.connection(), "SET LOCAL lock_timeout = 1").timed::<DB>(STEP).await?;
        let inserted = self.insert::<DB>(second.connection(), &id).timed::<DB>(STEP).await;
        for transaction in [second, first] {
            transaction.rollback().await.map_err(|error| Failure::environment(STEP, error))?;
        }
        inserted.map(|_| false).or_else(|failure| if failure.is_locked() { Ok(true) } else { Err(failure) })
    }

    /// Returns a number that grows when this PostgreSQL transaction reads or writes the table, other than to check a foreign key.
    pub(crate) async fn uses<DB: Dialect>(&self, connection: &mut DB::Connection) -> sqlx::Result<i64> {
        sql("
            WITH tables AS (SELECT to_regclass($1) AS id UNION SELECT relid FROM pg_partition_tree(to_regclass($1))),
            relations AS (SELECT id FROM tables UNION SELECT indexrelid FROM pg_catalog.pg_index JOIN tables ON indrelid = id)
            SELECT ((SELECT coalesce(sum(pg_stat_get_xact_numscans(id) + pg_stat_get_xact_tuples_inserted(id)), 0) FROM relations)
                  - (SELECT coalesce(sum(pg_stat_get_xact_tuples_inserted(conrelid) + pg_stat_get_xact_tuples_updated(conrelid)), 0)
                     FROM pg_catalog.pg_constraint WHERE confrelid = to_regclass($1)))::int8")
        .bind(self.name())
        .fetch_one(connection)
        .await
    }

    /// Returns, for each id, whether the claim finds it. Writes nothing.
    pub(super) async fn has<DB: TransactionStore>(
        &self,
        pool: &Pool<DB>,
        ids: &[&str],
    ) -> Result<Vec<bool>, Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let (connection, mut found, mut refusing) = (transaction.connection(), Vec::new(), BTreeSet::new());
        DB::run_script(connection, "SAVEPOINT predecessor_lookup").timed::<DB>(STEP).await?;
        for id in ids {
            let inserted = within(DB::STATEMENT_TIMEOUT, self.insert::<DB>(connection, id)).await;
            found.push(matches!(inserted, Ok(false)));
            match inserted {
                Ok(false) => continue,
                Ok(true) => {}
                // Another consumer's id need not even fit the claim.
                Err(error) if is_unfit(&error) => {
                    refusing.extend(
                        error.as_database_error().and_then(DatabaseError::constraint).map(str::to_owned),
                    );
                }
                Err(error) => return Err(Failure::environment(STEP, error)),
            }
            DB::run_script(connection, "ROLLBACK TO predecessor_lookup").timed::<DB>(STEP).await?;
        }
        for constraint in refusing {
            self.require_validated::<DB>(connection, &constraint).await?;
        }
        transaction.rollback().await.map(|()| found).map_err(|error| Failure::environment(STEP, error))
    }

    /// Fails if a PostgreSQL constraint that refused an id does not hold for older rows, as a fence does not.
    async fn require_validated<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        constraint: &str,
    ) -> Result<(), Failure> {
        let is_fence = sql("SELECT EXISTS (SELECT FROM pg_catalog.pg_constraint
                            WHERE conrelid = to_regclass($1) AND conname = $2 AND NOT convalidated)");
        if is_fence.bind(self.name()).bind(constraint).fetch_one(connection).timed::<DB>(STEP).await? {
            let text = format!(
                "the constraint {constraint:?} refuses the claim, so the old table's ids cannot be read; drop it, and add it \
                 again once the switch has ended"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        Ok(())
    }

    /// Returns a query for every id in the table, whichever consumer wrote it, and the current time.
    pub async fn all_ids<DB: TransactionStore>(&self, pool: &Pool<DB>) -> Result<String, Failure> {
        let [uuid, number] = probes();
        let mut cause = "no column has the id as it is".to_owned();
        // The first shows a statement that changes an id's spelling.
        for id in [format!("aB{}", &uuid.replace('-', "")[2..]), uuid, number] {
            match self.query_for(pool, &id).await? {
                Ok(Some(query)) => return Ok(query),
                Ok(None) => break,
                Err(error) => cause = describe(&error),
            }
        }
        let text = format!(
            "cannot find the ids through the claim ({cause}). Import them with `handstamp consumers import`, unless the table is \
             lost, then end the switch with --without-ids"
        );
        Err(Failure::new(FailureKind::Configuration, text))
    }

    /// Like [`Self::all_ids`], but also if the claim changes an id's case. Returns `None` if the table is lost, or has the ids
    /// in another form.
    pub async fn stored_ids<DB: TransactionStore>(&self, pool: &Pool<DB>) -> Result<Option<String>, Failure> {
        let ([uuid, number], mut refusals) = (probes(), Vec::new());
        let ids = [uuid.to_uppercase(), uuid, number];
        for id in &ids {
            match self.query_for(pool, id).await? {
                Ok(Some(query)) => return Ok(Some(query)),
                Ok(None) => {}
                Err(error) if is_unfit(&error) => refusals.push(describe(&error)),
                Err(error) if Condition::of(&error) == Some(Condition::UndefinedObject) => return Ok(None),
                Err(error) => return Err(Failure::environment(STEP, error)),
            }
        }
        if refusals.len() < ids.len() {
            return Ok(None);
        }
        let text = format!(
            "the old table accepts no id ({}); remove its fence until the switch has ended",
            refusals[0]
        );
        Err(Failure::new(FailureKind::Configuration, text))
    }

    async fn query_for<DB: TransactionStore>(
        &self,
        pool: &Pool<DB>,
        id: &str,
    ) -> Result<sqlx::Result<Option<String>>, Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let cells = within(DB::STATEMENT_TIMEOUT, self.cells::<DB>(transaction.connection(), id)).await;
        transaction.rollback().await.map_err(|error| Failure::environment(STEP, error))?;
        let spellings =
            [id.to_owned(), Uuid::try_parse(id).map_or_else(|_| id.to_owned(), |id| id.to_string())];
        Ok(cells.map(|cells| {
            let places = cells.iter().filter_map(|(column, cell)| {
                let (before, after) = spellings.iter().find_map(|id| cell.split_once(id))?;
                Some((before.chars().count() + after.chars().count(), before.chars().count(), column))
            });
            let ((around, before, text), table) = (places.min()?, self.name()?);
            Some(format!(
                "SELECT substr({text}, {before} + 1, length({text}) - {around}), CURRENT_TIMESTAMP FROM {table} \
                 WHERE length({text}) > {around}"
            ))
        }))
    }

    /// Returns each column of the row that the claim writes: an expression for its text, and that text.
    async fn cells<DB: Dialect>(
        &self,
        connection: &mut DB::Connection,
        id: &str,
    ) -> sqlx::Result<Vec<(String, String)>> {
        let claim = self.claim.as_str().trim().trim_end_matches(';');
        let own_list = claim.to_ascii_lowercase().rfind("returning ").unwrap_or(claim.len());
        let returning = |list: &str| {
            with_id::<DB>(
                AssertSqlSafe(format!("{}\nRETURNING {list}", &claim[..own_list])).into_sql_str(),
                id,
                false,
            )
        };
        DB::run_script(connection, "SAVEPOINT predecessor_columns").await?;
        let row = DB::fetch_all(connection, returning("*")?).await?.pop().ok_or(sqlx::Error::RowNotFound)?;
        let text = |name: &str| format!("CAST(\"{}\" AS text)", name.replace('"', "\"\""));
        let columns: Vec<_> = sqlx::Row::columns(&row).iter().map(|column| text(column.name())).collect();
        DB::run_script(connection, "ROLLBACK TO predecessor_columns").await?;
        let row = DB::fetch_all(connection, returning(&columns.join(", "))?).await?.pop();
        let row = Row::<DB>::new(row.ok_or(sqlx::Error::RowNotFound)?);
        let cell = |(place, column)| Ok((column, row.at::<Option<String>>(place)?.unwrap_or_default()));
        columns.into_iter().enumerate().map(cell).collect()
    }
}
