//! Runs the scans and turns of a [`WaitingSearch`], in a transaction that has called `prepare_search`.

use std::collections::{BTreeSet, HashMap};

use crate::db::{ConsumerId, Dialect, FromRow, Row, Statement, sql};
use crate::transaction::TransactionStore;
use handstamp_flow::waiting::{DuePosition, KeyShare, Page, Scan, ShareKey};

/// A row that a turn may lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) position: DuePosition,
    pub(super) bytes: i64,
}

/// What a turn has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) candidates: Vec<Candidate>,
    /// Whether the key has work that may run later without becoming due again.
    pub(super) is_busy: bool,
}

/// Selects each key among the `$4` due rows after the position `$2`, `$3`, and then a summary. It leaves out an order key
/// whose first row is neither due nor taken.
macro_rules! scan {
    ($index:literal, $rows:expr) => {
        concat!(
            "WITH page AS MATERIALIZED (
                 SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN ", turn!("d"), " END AS turn
                 FROM handstamp.dead_letters d {indexed ", $index, "}
                 WHERE d.consumer = $1 AND (d.replay_at, d.id) > ({from_micros $2}, $3) AND ", is_due!(), " AND ", $rows, "
                 ORDER BY d.replay_at, d.id LIMIT $4
             ), keys AS MATERIALIZED (
                 SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
             )
             SELECT order_key, turn, {micros replay_at} AS micros, 0::int8 AS id, 0::int8 AS total, 0::int8 AS now_micros
             FROM keys k WHERE order_key IS NULL OR (
                 SELECT ", is_due!(), " OR ", is_taken!(), " FROM handstamp.dead_letters d
                 WHERE d.id = ", first_of_key!("k.order_key", "$5"), ")
             UNION ALL
             SELECT NULL, NULL, coalesce({micros max(replay_at)}, 0),
                    (SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
                    count(*), {micros {now}}
             FROM page"
        )
    };
}

/// A key of a page, or its summary.
struct ScanRow {
    key: Option<ShareKey>,
    position: DuePosition,
    total: i64,
    now_micros: i64,
}

impl FromRow for ScanRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let unordered = row.at::<Option<i32>>(1)?.map(ShareKey::Unordered);
        Ok(Self {
            key: row.at::<Option<Vec<u8>>>(0)?.map(ShareKey::Ordered).or(unordered),
            position: DuePosition { micros: row.at(2)?, id: row.at(3)? },
            total: row.at(4)?,
            now_micros: row.at(5)?,
        })
    }
}

pub(super) async fn scan<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    Scan { is_retry, after, limit }: Scan,
    floor: i64,
) -> sqlx::Result<Page> {
    let text = if is_retry {
        scan!("dead_letters_due", is_retry!())
    } else {
        scan!("dead_letters_keyed", is_untried_with_key!())
    };
    let statement = sql(text).bind(consumer.0).bind(after.micros).bind(after.id).bind(number(limit));
    let rows: Vec<ScanRow> = statement.bind(floor).fetch_all(connection).await?;
    let mut page = Page::default();
    for ScanRow { key, position, total, now_micros } in rows {
        match key {
            Some(key) => page.keys.push((position, key)),
            None => {
                page = Page { rows: usize::try_from(total).unwrap_or(0), last: position, now_micros, ..page }
            }
        }
    }
    Ok(page)
}

/// Returns what each turn finds.
pub(super) async fn turns<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    turns: &[KeyShare],
    floor: i64,
) -> sqlx::Result<Vec<Found>> {
    let mut found: Vec<_> = turns.iter().map(|_| Found::default()).collect();
    ordered::<DB>(connection, consumer, turns, floor, &mut found).await?;
    let shape = |turn: &KeyShare| (turn.is_retry, turn.is_reversed, turn.limit);
    for wanted @ (is_retry, ..) in turns.iter().map(shape).collect::<BTreeSet<_>>() {
        let alike = turns.iter().zip(&mut found).filter_map(|(turn, found)| match turn.key {
            ShareKey::Unordered(key) if shape(turn) == wanted => Some((key, turn, found)),
            _ => None,
        });
        let mut alike: Vec<_> = alike.collect();
        if is_retry && !alike.is_empty() {
            let resting: Vec<i32> = sql(resting_turns!("$1")).bind(consumer.0).fetch_all(connection).await?;
            alike.retain_mut(|(key, _, found)| {
                found.is_busy = resting.contains(key);
                !found.is_busy
            });
        }
        unordered::<DB>(connection, consumer, alike).await?;
    }
    Ok(found)
}

struct FirstRow {
    order_key: Vec<u8>,
    candidate: Candidate,
    is_retry: bool,
    /// `None` unless it is due, and `false` if another worker is leasing its key.
    is_available: Option<bool>,
    is_taken: bool,
}

impl FromRow for FirstRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            order_key: row.at(0)?,
            candidate: Candidate { position: DuePosition { micros: 0, id: row.at(1)? }, bytes: row.at(2)? },
            is_retry: row.at(3)?,
            is_taken: row.at(4)?,
            is_available: row.at(5)?,
        })
    }
}

/// Selects the first rows of the order keys `$2`.
macro_rules! first_rows {
    ($lock:literal, $open:literal, $keys:literal) => {
        concat!(
            "SELECT d.order_key, d.id, coalesce(length(d.payload), 0)::int8, ",
            is_retry!(),
            ", ",
            is_taken!(),
            ",
                    CASE WHEN ",
            is_due!(),
            " THEN ",
            $lock,
            " END
             FROM handstamp.dead_letters d WHERE d.id ",
            $open,
            "SELECT ",
            first_of_key!("k.order_key", "$3"),
            $keys
        )
    };
}

async fn ordered<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    turns: &[KeyShare],
    floor: i64,
    found: &mut [Found],
) -> sqlx::Result<()> {
    let keys = turns.iter().enumerate().filter_map(|(index, turn)| match &turn.key {
        ShareKey::Ordered(key) => Some((index, key)),
        ShareKey::Unordered(_) => None,
    });
    let keys: Vec<_> = keys.collect();
    if keys.is_empty() {
        return Ok(());
    }
    // Two workers can see different first jobs of a key. With this lock, the second sees the lease of the first.
    let rows: Vec<FirstRow> = sql(first_rows!(
        "CASE WHEN d.source = 'apply'
              THEN pg_try_advisory_xact_lock(hashtextextended(encode(d.order_key, 'hex'), d.consumer)) ELSE true END",
        "= ANY (ARRAY(",
        " FROM (SELECT decode(unnest($2::text[]), 'hex') AS order_key) AS k))"
    ))
    .sqlite(first_rows!("true", "IN (", " FROM (SELECT unhex(value) AS order_key FROM json_each($2)) AS k)"))
    .bind(consumer.0)
    .bind_list(keys.iter().map(|(_, key)| hex::encode(key)).collect::<Vec<_>>())
    .bind(floor)
    .fetch_all(connection)
    .await?;
    let rows: HashMap<_, _> = rows.iter().map(|row| (&row.order_key, row)).collect();
    for (index, row) in keys.into_iter().filter_map(|(index, key)| Some((index, rows.get(key)?))) {
        let is_own = row.is_retry == turns[index].is_retry;
        found[index].is_busy = row.is_taken || (is_own && row.is_available.is_some());
        found[index].candidates.extend((is_own && row.is_available == Some(true)).then_some(row.candidate));
    }
    Ok(())
}

/// Selects `$6` due rows of the turn `t`.
macro_rules! due_in_turn {
    ($columns:literal, $order:literal) => {
        concat!(
            "SELECT ",
            $columns,
            " FROM handstamp.dead_letters d {indexed dead_letters_turns}
             WHERE d.consumer = $1 AND d.order_key IS NULL AND ",
            is_retry!(),
            " = $5 AND ",
            turn!("d"),
            " = t.turn
               AND (d.replay_at, d.id) > ({from_micros t.micros}, t.id) AND ",
            is_due!(),
            "
             ORDER BY d.replay_at ",
            $order,
            ", d.id ",
            $order,
            " LIMIT $6 {FOR UPDATE SKIP LOCKED}"
        )
    };
}

/// Selects those rows for each of the turns `$2`, after the positions `$3`, `$4`.
macro_rules! due_in_turns {
    ($order:literal) => {
        sql(concat!(
            "SELECT t.turn, {micros next.replay_at}, next.id, next.bytes
             FROM unnest($2::int4[], $3::int8[], $4::int8[]) AS t (turn, micros, id), LATERAL (",
            due_in_turn!("d.id, d.replay_at, coalesce(length(d.payload), 0)::int8 AS bytes", $order), ") AS next"
        ))
        .sqlite(concat!(
            "WITH t AS MATERIALIZED (SELECT value AS turn, $3 ->> key AS micros, $4 ->> key AS id FROM json_each($2))
             SELECT t.turn, {micros next.replay_at}, next.id, coalesce(length(next.payload), 0)
             FROM t CROSS JOIN handstamp.dead_letters next ON next.id IN (", due_in_turn!("d.id", $order), ")"
        ))
    };
}

struct TurnRow(i32, Candidate);

impl FromRow for TurnRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let position = DuePosition { micros: row.at(1)?, id: row.at(2)? };
        Ok(Self(row.at(0)?, Candidate { position, bytes: row.at(3)? }))
    }
}

/// Runs turns that differ only in their keys and positions.
async fn unordered<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    turns: Vec<(i32, &KeyShare, &mut Found)>,
) -> sqlx::Result<()> {
    let Some(&(_, &KeyShare { is_retry, is_reversed, limit, .. }, _)) = turns.first() else { return Ok(()) };
    let statement: Statement<DB> = if is_reversed { due_in_turns!("DESC") } else { due_in_turns!("ASC") };
    let mut rows: Vec<TurnRow> = statement
        .bind(consumer.0)
        .bind_list(turns.iter().map(|(key, ..)| *key).collect::<Vec<_>>())
        .bind_list(turns.iter().map(|(_, turn, _)| turn.after.micros).collect::<Vec<_>>())
        .bind_list(turns.iter().map(|(_, turn, _)| turn.after.id).collect::<Vec<_>>())
        .bind(is_retry)
        .bind(number(limit))
        .fetch_all(connection)
        .await?;
    rows.sort_unstable_by_key(|TurnRow(_, candidate)| candidate.position);
    let mut found: HashMap<_, _> = turns.into_iter().map(|(key, _, found)| (key, found)).collect();
    for TurnRow(key, candidate) in rows {
        found.entry(key).and_modify(|found| found.candidates.push(candidate));
    }
    Ok(())
}

fn number(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
