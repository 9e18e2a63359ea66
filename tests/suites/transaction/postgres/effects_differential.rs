//! Batched `Effects` leave the same tables as the same statements executed one by one.

use handstamp::{BoxError, EffectArguments, Effects, EventId, apply, idempotent};
use proptest::prelude::RngExt as _;
use sqlx::{AssertSqlSafe, PgPool};
use uuid::Uuid;

use super::new_database;
use crate::messages::{message, random};

const SCHEMA: &str = "
    CREATE TYPE price AS (cents int8, currency text);
    CREATE TYPE tag AS (name text);
    CREATE TYPE tier AS ENUM ('Free', 'Team');
    CREATE DOMAIN quantity AS int4 NOT NULL;
    CREATE TABLE cells (id int4 PRIMARY KEY, value text, note text);
    CREATE TABLE journal (number bigserial, id int4, value text, note text);
    CREATE FUNCTION append(text, text, int4) RETURNS void
        AS 'INSERT INTO journal (value, note, id) VALUES ($1, $2, $3)' LANGUAGE sql;";

/// Each takes a value of any type, a note and an id.
const SHAPES: [&str; 11] = [
    "INSERT INTO journal (value, note, id) VALUES ($1::text, $2, $3)",
    "INSERT INTO journal (value, note, id) VALUES (concat(pg_typeof($1), $1 IS NULL, $1), $2 || '$1', $3);",
    "INSERT INTO cells VALUES ($3, $1::text, $2) ON CONFLICT (id) DO UPDATE SET value = concat(cells.note, $1)",
    "UPDATE cells SET value = CASE WHEN $1 IS NULL THEN $2 ELSE $1::text END WHERE id <= $3 -- $4",
    "DELETE FROM cells WHERE id = $3 AND value IS DISTINCT FROM concat($1, $2)",
    "MERGE INTO cells USING (SELECT $3 AS id) new ON cells.id = new.id
     WHEN MATCHED THEN UPDATE SET note = $2 WHEN NOT MATCHED THEN INSERT VALUES (new.id, $1::text, $2)",
    "INSERT INTO journal (value, note, id) SELECT concat($1, value), $2, $3 FROM cells ORDER BY id",
    "/* first */ SELECT append($1::text, $2, $3)",
    "(SELECT append($1::text, $2, $3))",
    "SELECT -- a classic Mac line ending\r append($1::text, $2, $3)",
    "WITH new AS (SELECT $1::text, $2, $3) INSERT INTO journal (value, note, id) TABLE new",
];

#[derive(Debug, sqlx::Type)]
#[sqlx(type_name = "price")]
struct Price {
    cents: Option<i64>,
    currency: Option<String>,
}

#[derive(Debug, sqlx::Type)]
#[sqlx(type_name = "tag")]
struct Tag {
    name: String,
}

#[derive(Debug, sqlx::Type)]
#[sqlx(type_name = "tier")]
enum Tier {
    Free,
    Team,
}

#[derive(Debug, sqlx::Type)]
#[sqlx(type_name = "quantity")]
struct Quantity(i32);

/// Records the statement that a seed draws.
fn record(seed: u64, fx: &mut Effects) {
    fn execute<T>(fx: &mut Effects, (sql, note, id): (&str, &str, i32), value: T)
    where
        (T, String, i32): EffectArguments,
    {
        // sqlx caches a prepared statement by its text, so each type needs a text of its own.
        let sql = format!("/* {} */ {sql}", std::any::type_name::<T>());
        fx.execute(AssertSqlSafe(sql), (value, note.to_owned(), id));
    }
    let mut rng = random(seed);
    let text = ["", "NULL", "it's", "(a,\"b\")", "{$1}\\", "$handstamp$", "żółć"][rng.random_range(0..7)];
    let statement = (SHAPES[rng.random_range(0..SHAPES.len())], text, rng.random_range(0..5));
    let (number, present): (i64, bool) = rng.random();
    let price =
        Price { cents: rng.random_bool(0.7).then_some(number), currency: present.then(|| text.to_owned()) };
    match rng.random_range(0..12) {
        0 => execute(fx, statement, number),
        1 => execute(fx, statement, present.then(|| text.to_owned())),
        2 => execute(fx, statement, [f64::NAN, -0.0, 0.1][rng.random_range(0..3)]),
        3 => execute(fx, statement, present),
        4 => execute(fx, statement, text.as_bytes().to_vec()),
        5 => execute(fx, statement, Uuid::from_u128(rng.random())),
        6 => execute(fx, statement, std::time::Duration::from_micros(rng.random_range(0..1 << 40))),
        7 => execute(fx, statement, price),
        8 => execute(fx, statement, rng.random_bool(0.5).then_some(price)),
        9 => execute(fx, statement, Tag { name: text.to_owned() }),
        10 => execute(fx, statement, if present { Tier::Team } else { Tier::Free }),
        _ => execute(fx, statement, Quantity(rng.random())),
    }
}

/// Records the statements of the seeds in its event id, such as `8..12`.
#[idempotent(consumer = "drawn", key = header("event_id"))]
fn drawn(EventId(seeds): EventId, fx: &mut Effects) -> Result<(), BoxError> {
    let (first, end) = seeds.split_once("..").ok_or("no range")?;
    (first.parse()?..end.parse()?).for_each(|seed| record(seed, fx));
    Ok(())
}

async fn tables(pool: &PgPool) -> Vec<String> {
    let rows = "WITH gone AS (DELETE FROM journal RETURNING journal::text) TABLE gone UNION ALL SELECT cells::text FROM cells ORDER BY 1";
    sqlx::query_scalar(rows).fetch_all(pool).await.unwrap()
}

#[tokio::test]
async fn batches_match_single_statements_for_every_type_and_shape() {
    let (batched, single) = (new_database().await, new_database().await);
    for database in [&batched, &single] {
        sqlx::raw_sql(SCHEMA).execute(&database.pool).await.unwrap();
    }
    for first in (0..1_200).step_by(4) {
        let seeds = format!("{first}..{}", first + 4);
        for seed in first..first + 4 {
            apply::<drawn>(&single.pool, &message(&format!("{seed}..{}", seed + 1))).await.expect(&seeds);
        }
        apply::<drawn>(&batched.pool, &message(&seeds)).await.expect(&seeds);
        assert_eq!(tables(&batched.pool).await, tables(&single.pool).await, "seeds {seeds}");
    }
}
