//! Tables of every earlier version with data in them, upgraded while a program of that version works on.

use std::fs::{read_dir, read_to_string};
use std::future::pending;

use handstamp::Disposition::{AlreadyParked, Applied, Duplicate};
use handstamp::{migrate, require_migrated};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::consumers::progress;
use handstamp_inbox::dead_letters;
use handstamp_inbox::transaction::Connections;
use sqlx::{AssertSqlSafe, Pool, raw_sql};
use tokio::sync::watch;

use super::handlers::Credits;
use super::{MIGRATIONS, Store, effects, empty_database, in_dialect, new_database};
use crate::database::{Database, TABLES};
use crate::messages::{Assigned, TOPIC, message_at, run_alone};
use handstamp_inbox::outbox;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/transaction/upgrades");

/// The last version that changed how messages are processed; those after it have added to that.
const CHANGED: usize = 3;

/// What a program of a version writes: as the last one did that changed it, and what was added since.
fn statements(version: usize) -> String {
    let of = |version: usize| read_to_string(format!("{FOLDER}/{version:04}.sql")).ok();
    let changed = (1..=version.min(CHANGED)).rev().find_map(of).expect("the first version writes something");
    std::iter::once(changed).chain((CHANGED + 1..=version).filter_map(of)).collect()
}

fn migrations() -> Vec<String> {
    let mut files: Vec<_> = read_dir(MIGRATIONS).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files.into_iter().map(|file| read_to_string(file).unwrap()).collect()
}

async fn run(pool: &Pool<Store>, sql: String) -> sqlx::Result<()> {
    let mut transaction = pool.begin().await?;
    raw_sql(AssertSqlSafe(sql)).execute(&mut *transaction).await?;
    transaction.commit().await
}

/// Applies the message at offset `2 * pair` and gives up the one behind it, as a program of that version does.
async fn work(pool: &Pool<Store>, version: usize, pair: i64) -> sqlx::Result<()> {
    let sql =
        statements(version).replace("<event>", &event(pair)).replace("<offset>", &(2 * pair).to_string());
    run(pool, in_dialect(&sql, &event(pair))).await
}

fn event(pair: i64) -> String {
    format!("old-{pair}")
}

/// Tables as they were at a version, with a consumer that has been started.
pub(super) async fn tables_of(version: usize) -> Database<Store> {
    let database = empty_database().await;
    for sql in &migrations()[..version] {
        run(&database.pool, sql.clone()).await.unwrap();
    }
    run(&database.pool, TABLES.to_owned()).await.unwrap();
    let credits = Consumer::of::<Credits>(&());
    let registration = credits.registration(Some("Credits"), &[TOPIC]);
    let start = read_to_string(format!("{FOLDER}/start.sql")).unwrap();
    let start = start.replace("<definition>", &registration.key_definition.replace('\'', "''"));
    let start = start.replace("<handler>", registration.handler);
    run(&database.pool, in_dialect(&start, "")).await.unwrap();
    database
}

/// The first schema takes data through every migration. The others are the released ones and the previous one.
#[tokio::test(flavor = "multi_thread")]
async fn released_schemas_upgrade_under_load_without_loss() {
    upgrade_under_load([1, 14, 22, 28, 34, migrations().len() - 1]).await;
}

/// Each takes every third schema, so that the three share the time.
mod every_earlier_schema_upgrades_under_load_without_loss {
    async fn from(first: usize) {
        super::upgrade_under_load((first..super::migrations().len()).step_by(3)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn first_third() {
        from(1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn second_third() {
        from(2).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn last_third() {
        from(3).await;
    }
}

async fn upgrade_under_load(versions: impl IntoIterator<Item = usize>) {
    for version in versions {
        let database = tables_of(version).await;
        for pair in 0..3 {
            work(&database.pool, version, pair).await.unwrap();
        }
        let (upgraded, mut is_upgraded) = watch::channel(false);
        let (pool, mut next) = (database.pool.clone(), 3);
        let old = tokio::spawn(async move {
            let mut after = 0;
            while after < 3 {
                after += i32::from(*is_upgraded.borrow_and_update());
                work(&pool, version, next).await.unwrap_or_else(|error| panic!("version {version}: {error}"));
                next += 1;
            }
            next
        });
        migrate(&database.pool).await.unwrap();
        upgraded.send_replace(true);
        let pairs = old.await.unwrap();
        require_migrated(&database.pool).await.unwrap();
        check(&database, version, pairs).await;
    }
}

/// The current version recognises processed messages and resumes after them.
async fn check(database: &Database<Store>, version: usize, pairs: i64) {
    let credits = Consumer::of::<Credits>(&());
    // Finds the row that is there.
    let assigned = Assigned::new(&database.pool, &credits).await;
    assert_eq!(assigned.progress().await.next, 2 * pairs, "version {version}");
    for pair in 0..pairs {
        let [applied, parked] = [0, 1].map(|behind| message_at(&event(pair), 2 * pair + behind));
        assert_eq!(assigned.run(&credits, &applied).await.unwrap(), Duplicate, "version {version}");
        assert_eq!(assigned.run(&credits, &parked).await.unwrap(), AlreadyParked, "version {version}");
    }
    let limit = u32::try_from(pairs + 1).unwrap();
    let letters = dead_letters::list(&database.pool, None, false, limit).await.unwrap();
    assert_eq!(letters.len(), usize::try_from(pairs).unwrap());
    let letter = &letters[0];
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::replay(letter.id),
        task: Task::Apply,
        ..Batch::direct()
    };
    let replayed =
        run_alone(&credits, &Connections::of(&database.pool), &letter.message(), &batch, pending()).await;
    assert_eq!(replayed.unwrap(), Applied);
    assert_eq!(assigned.run(&credits, &message_at("new", 2 * pairs)).await.unwrap(), Applied);
    if version >= 7 {
        assert_eq!(outbox::depth(&database.pool).await.unwrap().events, pairs, "version {version}");
    }
    let rows = progress::read(&database.pool, assigned.id, TOPIC).await.unwrap();
    assert_eq!((rows.len(), rows[0].next), (1, 2 * pairs + 1));
    assert_eq!(effects(database).await.len(), usize::try_from(pairs).unwrap() + 2, "version {version}");
}

/// Else the statements would not be those of the versions.
#[tokio::test]
async fn the_last_migration_is_the_current_version() {
    let database = new_database().await;
    assert_eq!(super::versions(&database).await.len(), migrations().len());
}

#[tokio::test]
async fn the_rows_that_older_versions_left_in_the_way_are_repaired() {
    let database = tables_of(34).await;
    let bytes =
        |hex: &str| if super::CONCURRENT_WRITERS { format!("'\\x{hex}'") } else { format!("x'{hex}'") };
    let rows = [
        ("0000000000000a", "rejected"),
        ("0b", "blocked"),
        ("0b", "blocked"),
        ("0c", "rejected"),
        ("0c", "blocked"),
    ];
    for (number, (key, reason)) in rows.into_iter().enumerate() {
        let (key, digest) = (bytes(key), bytes(&format!("{number:02}")));
        let insert = format!(
            "INSERT INTO {{dead_letters}} (consumer, reason, error, attempts, source, payload_digest, headers, order_key)
             VALUES (1, '{reason}', '', 0, 'queue', {digest}, {}, {key});
             INSERT INTO {{blocked}} (consumer, order_key) VALUES (1, {key}) ON CONFLICT DO NOTHING",
            bytes("")
        );
        super::execute(&database, &insert).await;
    }
    migrate(&database.pool).await.unwrap();
    let letters = dead_letters::list(&database.pool, None, false, 5).await.unwrap();
    let found: Vec<_> =
        letters.iter().rev().map(|letter| (letter.order_key.is_some(), letter.needs_operator())).collect();
    assert_eq!(found, [(false, true), (true, true), (true, false), (true, true), (true, false)]);
    assert_eq!(super::number(&database, "SELECT count(*) FROM {blocked}").await, 2);
}

/// The migration reads the earlier entries, and a trigger reads the later ones.
#[tokio::test]
async fn audit_entries_enter_the_key_history_and_outlive_the_log() {
    let entries = |reset_to: u8| {
        format!(
            r#"INSERT INTO {{audit}} (operator, action, consumer, details)
               VALUES ('', 'gap', 'Credits', ''), ('', 'gap', 'Credits', ''), ('', 'log truncation', 'Credits', ''),
                      ('', 'progress drop', 'Credits', ''), ('', 'progress reset', 'Credits', '"next":{reset_to}'),
                      ('', 'upsert', 'Credits', ''), ('', 'consumers accept-key', 'Credits', ''),
                      ('', 'forget', 'Credits', ''), ('', 'forget', 'another', ''), ('', 'dlq replay', NULL, '')"#
        )
    };
    for (is_migrated_first, reset_to) in [(false, 0), (false, 10), (true, 0), (true, 10)] {
        let database = tables_of(57).await;
        if is_migrated_first {
            migrate(&database.pool).await.unwrap();
        }
        super::execute(&database, &entries(reset_to)).await;
        migrate(&database.pool).await.unwrap();
        let read =
            "DELETE FROM {audit}; INSERT INTO effect (event) SELECT event FROM {key_history} ORDER BY event";
        super::execute(&database, read).await;
        let mut expected = vec!["forgotten", "key_changed", "out_of_range", "progress_dropped", "truncated"];
        expected.extend(["untracked", "upsert"].into_iter().chain((reset_to > 0).then_some("offsets_set")));
        expected.sort_unstable();
        assert_eq!(effects(&database).await, expected, "migrated first: {is_migrated_first}");
    }
}
