//! Keys in daily tables.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use handstamp::__private::{KeySource, Options};
use handstamp::{BoxError, Disposition, EventId, FailureKind, Handler, Message, Position, apply};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::db;
use handstamp_inbox::retention::days::tables;
use handstamp_inbox::retention::days::{Day, move_keys};
use handstamp_inbox::retention::{SweepLease, SweepReport, Window, declare, record};
use sqlx::{PgConnection, PgPool, Postgres};
use uuid::Uuid;

use super::{effects, execute, keys, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, kind};

macro_rules! handler {
    ($name:ident, $options:expr) => {
        #[derive(Debug)]
        pub struct $name {}

        impl Handler for $name {
            const CONSUMER: &'static str = "dated";
            const KEY: KeySource = KeySource::Uuid(&KeySource::Header("event_id"));
            const OPTIONS: Options = $options;
            type Arguments = (EventId, ());
            type Access = PgConnection;
            type Output = Result<(), BoxError>;

            async fn call(
                (EventId(event), ()): (EventId, ()),
                conn: &mut PgConnection,
            ) -> Result<(), BoxError> {
                sqlx::query("INSERT INTO effect (event) VALUES ($1)").bind(event).execute(conn).await?;
                Ok(())
            }
        }
    };
}

const WEEK_MS: u64 = 7 * 86_400_000;

handler!(Dated, Options::new().retention_ms(WEEK_MS).by_day());
handler!(InOneTable, Options::new().retention_ms(WEEK_MS));

const SECOND: i64 = 1_000;
const DAY: i64 = 86_400 * SECOND;

fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
    i64::try_from(now.as_millis()).expect("it is before the year 292 million")
}

/// A UUID of version 7 that was made at this time.
fn made_at(milliseconds: i64) -> Uuid {
    let random = Uuid::now_v7().as_u128() & ((1 << 62) - 1);
    let time = u128::try_from(milliseconds).expect("it is after 1970");
    Uuid::from_u128(time << 80 | 7 << 76 | 2 << 62 | random)
}

fn message(key: Uuid) -> Message {
    Message::builder().header("event_id", key.to_string()).payload("{}").build()
}

fn message_at(key: Uuid, offset: i64) -> Message {
    let position = Position::new(TOPIC, 0, offset);
    Message::builder().header("event_id", key.to_string()).payload("{}").position(position).build()
}

async fn dated(database: &Database<Postgres>) -> Assigned<Postgres> {
    let dated = Consumer::of::<Dated>(&());
    let assigned = Assigned::new(&database.pool, &dated).await;
    declare(&database.pool, assigned.id, Some(week())).await.unwrap();
    assigned
}

fn week() -> Window {
    Window::new(Duration::from_millis(WEEK_MS)).unwrap()
}

async fn days(pool: &PgPool, consumer: db::ConsumerId) -> Vec<Day> {
    tables::days::<Postgres>(&mut pool.acquire().await.unwrap(), consumer).await.unwrap()
}

/// A whole pass of a consumer that nobody calls but by `apply`.
async fn pass(database: &Database<Postgres>, id: db::ConsumerId) -> SweepReport {
    execute(database, "DELETE FROM {progress}").await;
    execute(database, "UPDATE {sweeps} SET due = 0").await;
    let sweep_lease = SweepLease::take(&database.pool, id, &Arc::from("pass"), false)
        .await
        .unwrap()
        .expect("the lease is free");
    let pass = sweep_lease.begin_days("dated", None, None).await.unwrap().expect("there is a window");
    pass.finish().await.unwrap().expect("nobody took the lease")
}

async fn stored(database: &Database<Postgres>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox_by_day").fetch_one(&database.pool).await.unwrap()
}

#[tokio::test]
async fn c25_duplicates_are_found_across_days() {
    let database = new_database().await;
    // Made just before midnight, some days ago, and stamped since.
    let midnight = now() / DAY * DAY - 3 * DAY;
    for key in [made_at(midnight - 1), made_at(midnight), made_at(now())] {
        let message = message(key);
        assert_eq!(apply::<Dated>(&database.pool, &message).await.unwrap(), Disposition::Applied);
        execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 2 * 86400").await;
        assert_eq!(apply::<Dated>(&database.pool, &message).await.unwrap(), Disposition::Duplicate);
    }
    assert_eq!((effects(&database).await.len(), stored(&database).await), (3, 3));
    let shown: i64 =
        sqlx::query_scalar("SELECT count(*) FROM handstamp.processed_messages WHERE consumer = 'dated'")
            .fetch_one(&database.pool)
            .await
            .unwrap();
    assert_eq!(shown, 3, "the view shows them");
}

#[tokio::test]
async fn c25_missing_daily_tables_are_created_on_demand() {
    let database = new_database().await;
    let assigned = dated(&database).await;
    let consumer = Consumer::of::<Dated>(&());
    let keys: Vec<_> = [-40, -2, 0].map(|days| made_at(now() + days * DAY)).into();
    let batch = keys.iter().zip(0..).map(|(key, offset)| message_at(*key, offset));
    assert_eq!(assigned.run_batch(&consumer, batch, 3).await.unwrap(), [Disposition::Applied; 3]);
    let wanted: Vec<_> = keys.iter().map(|key| Day::of(now_of(*key))).collect();
    assert_eq!(days(&database.pool, assigned.id).await, wanted);
    // Another process drops one that this one knows of, once nothing is in it.
    let mut connection = database.pool.acquire().await.unwrap();
    assert!(!tables::drop_day::<Postgres>(&mut connection, assigned.id, wanted[1]).await.unwrap());
    assert_eq!(stored(&database).await, 3);
    execute(&database, "DELETE FROM handstamp.inbox_by_day").await;
    assert!(tables::drop_day::<Postgres>(&mut connection, assigned.id, wanted[1]).await.unwrap());
    drop(connection);
    let late = || message_at(made_at(now_of(keys[1])), 3);
    assert_eq!(kind(assigned.run(&consumer, &late()).await), FailureKind::Environment, "it is tried again");
    assert_eq!(assigned.run(&consumer, &late()).await.unwrap(), Disposition::Applied);
}

fn now_of(key: Uuid) -> i64 {
    i64::try_from(key.as_u128() >> 80).expect("48 bits")
}

#[tokio::test]
async fn a_key_without_a_day_is_parked() {
    let database = new_database().await;
    let assigned = dated(&database).await;
    let consumer = Consumer::of::<Dated>(&());
    let ahead = made_at(now() + DAY + 3600 * SECOND);
    let before = made_at(1_577_836_800_000 - 1);
    for (key, offset) in
        [Uuid::from_u128(0x6ba7_b810_9dad_41d1_80b4_00c0_4fd4_30c8), ahead, before].into_iter().zip(0..)
    {
        assert_eq!(assigned.run(&consumer, &message_at(key, offset)).await.unwrap(), Disposition::Parked);
    }
    let tomorrow = made_at(now() + DAY - 3600 * SECOND);
    assert_eq!(assigned.run(&consumer, &message_at(tomorrow, 3)).await.unwrap(), Disposition::Applied);
    let errors: Vec<String> =
        sqlx::query_scalar("SELECT error FROM handstamp.dead_letters WHERE reason = 'key' ORDER BY id")
            .fetch_all(&database.pool)
            .await
            .unwrap();
    for (error, words) in
        errors.iter().zip(["not a version 7 UUID", "more than a day from now", "before 2020"])
    {
        assert!(error.contains(words), "{error}");
    }
    assert_eq!(errors.len(), 3);
}

#[tokio::test]
async fn a_pass_drops_expired_days_and_creates_future_ones() {
    let database = new_database().await;
    let id = dated(&database).await.id;
    let today = Day::of(now());
    for days in [20, 10, 9, 1] {
        apply::<Dated>(&database.pool, &message(made_at(now() - days * DAY))).await.unwrap();
    }
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 9 * 86400 WHERE true").await;
    // Delivered late: its day is old, and it has just been stamped.
    apply::<Dated>(&database.pool, &message(made_at(now() - 10 * DAY))).await.unwrap();
    let numbers = pass(&database, id).await;
    assert_eq!(numbers.deleted, 2, "those of 20 and 9 days ago");
    let left: Vec<_> = [-10, -1, 0, 1, 2, 3].map(|days| today.plus(days)).into();
    assert_eq!(days(&database.pool, id).await, left);
    assert_eq!(numbers.days_until, Some(today.plus(3)));
    assert_eq!(stored(&database).await, 3);
    let record = record(&database.pool, id).await.unwrap().unwrap();
    assert_eq!(record.forgotten_before, numbers.forgotten_before);
    assert!(record.forgotten_before.is_some() && record.sweeper.is_none(), "{record:?}");
    assert_eq!(numbers.vanished, None);
}

/// What is forgotten is still judged.
#[tokio::test]
async fn a_resend_from_a_dropped_day_is_parked_as_late() {
    let database = new_database().await;
    let assigned = dated(&database).await;
    let consumer = Consumer::of::<Dated>(&());
    let old = made_at(now() - 9 * DAY);
    assigned.run(&consumer, &message_at(old, 0)).await.unwrap();
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 8 * 86400").await;
    assert_eq!(pass(&database, assigned.id).await.deleted, 1);
    let assigned = dated(&database).await;
    let consumer = Consumer::of::<Dated>(&());
    assert_eq!(assigned.run(&consumer, &message_at(old, 1)).await.unwrap(), Disposition::Parked);
    assert_eq!(effects(&database).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn c25_dropping_days_under_load_barely_delays_claims() {
    let database = Arc::new(new_database().await);
    let id = dated(&database).await.id;
    for days in [8, 9] {
        apply::<Dated>(&database.pool, &message(made_at(now() - days * DAY))).await.unwrap();
    }
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 8 * 86400").await;
    // One that looks at everything, and one that takes its time with a key of today.
    let mut reader = database.pool.begin().await.unwrap();
    sqlx::query("SELECT count(*) FROM handstamp.processed_messages").execute(&mut *reader).await.unwrap();
    let over = Arc::new(AtomicBool::new(false));
    let load = {
        let (database, over) = (Arc::clone(&database), Arc::clone(&over));
        tokio::spawn(async move {
            let (mut applied, mut longest) = (0, Duration::ZERO);
            while !over.load(Ordering::Relaxed) {
                let began = Instant::now();
                apply::<Dated>(&database.pool, &message(made_at(now()))).await.expect("nothing fails");
                longest = longest.max(began.elapsed());
                applied += 1;
            }
            (applied, longest)
        })
    };
    // The reader uses all days: none can go, and the next pass is due all the same.
    assert_eq!(pass(&database, id).await.deleted, 0);
    reader.rollback().await.unwrap();
    assert_eq!(pass(&database, id).await.deleted, 2);
    over.store(true, Ordering::Relaxed);
    let (applied, longest) = load.await.unwrap();
    assert!(applied > 0);
    assert!(longest < Duration::from_secs(5), "storing a key took {longest:?}");
    assert_eq!(stored(&database).await, applied);
}

#[tokio::test]
async fn the_granted_privileges_suffice_for_daily_tables() {
    let database = new_database().await;
    let id = dated(&database).await.id;
    let role = format!("worker_{}", Uuid::now_v7().simple());
    let grants = handstamp::migration_sql::<Postgres>(&role, 0);
    let mut connection = database.pool.acquire().await.unwrap();
    sqlx::raw_sql(sqlx::AssertSqlSafe(format!("CREATE ROLE {role} LOGIN; GRANT ALL ON effect TO {role}")))
        .execute(&mut *connection)
        .await
        .unwrap();
    let grants: String = grants[grants.find("GRANT USAGE").expect("it grants")..].to_owned();
    sqlx::raw_sql(sqlx::AssertSqlSafe(grants)).execute(&mut *connection).await.unwrap();
    let pool = database.pool_as(|options| options.username(&role)).await;
    apply::<Dated>(&pool, &message(made_at(now() - 9 * DAY))).await.unwrap();
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 8 * 86400").await;
    execute(&database, "DELETE FROM {progress}").await;
    let sweep_lease =
        SweepLease::take(&pool, id, &Arc::from("pass"), false).await.unwrap().expect("the lease is free");
    let pass = sweep_lease.begin_days("dated", None, None).await.unwrap().expect("there is a window");
    assert_eq!(pass.finish().await.unwrap().expect("nobody took the lease").deleted, 1);
    pool.close().await;
    let drop = format!("DROP OWNED BY {role}; DROP ROLE {role}");
    sqlx::raw_sql(sqlx::AssertSqlSafe(drop)).execute(&mut *connection).await.unwrap();
}

#[tokio::test]
async fn a_changed_layout_is_refused_until_keys_are_moved() {
    let database = new_database().await;
    let key = made_at(now() - DAY);
    apply::<InOneTable>(&database.pool, &message(key)).await.unwrap();
    let failed = apply::<Dated>(&database.pool, &message(key)).await.unwrap_err();
    assert_eq!(failed.kind(), FailureKind::Configuration);
    assert!(failed.to_string().contains("handstamp consumers move dated --by-day"), "{failed}");
    assert_eq!(move_keys(&database.pool, "dated", true).await.unwrap(), 1);
    assert_eq!(apply::<Dated>(&database.pool, &message(key)).await.unwrap(), Disposition::Duplicate);
    let failed = apply::<InOneTable>(&database.pool, &message(key)).await.unwrap_err();
    assert!(failed.to_string().contains("handstamp consumers move dated --one-table"), "{failed}");
    assert_eq!(move_keys(&database.pool, "dated", false).await.unwrap(), 1);
    assert_eq!(apply::<InOneTable>(&database.pool, &message(key)).await.unwrap(), Disposition::Duplicate);
    // Keys that have no day stay where they are.
    execute(&database, "UPDATE {inbox} SET key = '\\x0265'").await;
    move_keys(&database.pool, "dated", true).await.unwrap_err();
    assert_eq!(keys(&database).await, 1);
}

#[tokio::test]
async fn days_are_archived_before_they_are_dropped() {
    let database = new_database().await;
    let id = dated(&database).await.id;
    let (folder, key) = (tempfile::tempdir().unwrap(), made_at(now() - 9 * DAY));
    apply::<Dated>(&database.pool, &message(key)).await.unwrap();
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 8 * 86400").await;
    execute(&database, "DELETE FROM {progress}").await;
    let take = async |folder: std::path::PathBuf| {
        execute(&database, "UPDATE {sweeps} SET due = 0, sweeper = NULL").await;
        let sweep_lease = SweepLease::take(&database.pool, id, &Arc::from("pass"), false)
            .await
            .unwrap()
            .expect("the lease is free");
        let pass = sweep_lease.begin_days("dated", None, None).await.unwrap().expect("there is a window");
        pass.archived_in(Some(folder)).finish().await
    };
    let failed = take(folder.path().join("missing")).await.unwrap_err();
    assert!(failed.to_string().contains("failed to archive keys"), "{failed}");
    assert_eq!(stored(&database).await, 1);
    assert_eq!(take(folder.path().to_owned()).await.unwrap().unwrap().deleted, 1);
    let file = folder.path().join(format!("dated-{}.csv", Day::of(now_of(key))));
    let written = std::fs::read_to_string(&file).unwrap();
    let lines: Vec<_> = written.lines().collect();
    assert_eq!(lines[0], "key,processed_at,fingerprint");
    assert!(lines.len() == 2 && lines[1].starts_with(&key.to_string()), "{written}");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    // Some of what came late to the same day, after that had been persisted with more.
    std::fs::write(&file, format!("{written}{written}")).unwrap();
    execute(&database, "UPDATE {sweeps} SET forgotten_before = NULL").await;
    apply::<Dated>(&database.pool, &message(key)).await.unwrap();
    execute(&database, "UPDATE handstamp.inbox_by_day SET at = at - 8 * 86400").await;
    assert_eq!(take(folder.path().to_owned()).await.unwrap().unwrap().deleted, 1);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), format!("{written}{written}"));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
}

#[tokio::test]
async fn a_day_that_appears_during_the_wait_is_not_created_again() {
    let database = new_database().await;
    let (pool, id) = (&database.pool, dated(&database).await.id);
    let mut second = pool.acquire().await.unwrap();
    // A new connection's cache misses hide the race, so one connection waits several times.
    let wanted = [20_000, 20_001, 20_002].map(Day);
    for day in wanted {
        tables::days::<Postgres>(&mut second, id).await.unwrap();
        let mut first = pool.begin().await.unwrap();
        tables::make_day::<Postgres>(&mut first, id, day).await.unwrap();
        let commit = async {
            let is_awaited = "SELECT EXISTS (SELECT FROM pg_locks
                              WHERE transactionid = pg_current_xact_id()::xid AND NOT granted)";
            while !sqlx::query_scalar::<_, bool>(is_awaited).fetch_one(&mut *first).await? {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            first.commit().await
        };
        tokio::try_join!(tables::make_day::<Postgres>(&mut second, id, day), commit).unwrap();
    }
    assert_eq!(days(pool, id).await, wanted);
}
