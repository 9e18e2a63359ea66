use std::time::Duration;

use handstamp::testing::{register, run_pending};
use handstamp::{Disposition, FailureKind, Message, Position, migrate, migration_sql, require_migrated};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::consumers::pruning::LogEnd;
use handstamp_inbox::dead_letters::copies::Uncopied;
use handstamp_inbox::outbox::{self, LockedEvents, Round};
use handstamp_inbox::retention::{SweepLease, SweepThrottle, Window, days, declare};
use handstamp_inbox::status::heartbeats::{self, MessageCounts, WorkerStatus};
use handstamp_inbox::{consumers, db, dead_letters};
use sqlx::{AssertSqlSafe, PgPool, Postgres};
use uuid::Uuid;

use super::both::handlers::Credits;
use super::both::timers::note;
use super::{effects, empty_database, execute};
use crate::database::{Database, administer};
use crate::messages::{Assigned, TOPIC, message_at};

/// A database and a role that may connect to it and nothing else.
pub struct Service {
    database: Option<Database<Postgres>>,
    pub role: String,
    pool: PgPool,
}

impl Service {
    async fn new() -> Self {
        let database = empty_database().await;
        let role = format!("service_{}", Uuid::now_v7().simple());
        administer(format!("CREATE ROLE {role} LOGIN")).await;
        let pool = database.pool_as(|options| options.username(&role)).await;
        Self { database: Some(database), role, pool }
    }

    pub fn database(&self) -> &Database<Postgres> {
        self.database.as_ref().expect("it is not dropped")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // The role's privileges go with the database.
        drop(self.database.take());
        let drop = format!("DROP ROLE {}", self.role);
        let dropper = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(administer(drop));
        });
        let _ = dropper.join();
    }
}

#[tokio::test]
async fn c20_the_printed_sql_is_all_that_a_service_needs() {
    let service = Service::new().await;
    let sql = migration_sql::<Postgres>(&service.role, 0);
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&service.database().pool).await.unwrap();
    let effects = format!("CREATE TABLE effect (event text); GRANT INSERT ON effect TO {}", service.role);
    execute(service.database(), &effects).await;

    require_migrated(&service.pool).await.unwrap();
    migrate(&service.pool).await.unwrap();
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&service.pool, &credits).await;
    assert_eq!(assigned.run(&credits, &message_at("evt-1", 0)).await.unwrap(), Disposition::Applied);
    let keyless = Message::builder().payload("5").position(Position::new(TOPIC, 0, 1)).build();
    assert_eq!(assigned.run(&credits, &keyless).await.unwrap(), Disposition::Parked);
    let relay = Uncopied::take(&service.pool, &[assigned.id], 0, 10).await.unwrap();
    let letter = relay.letters[0].id;
    relay.done(&[letter], &[]).await.unwrap();
    dead_letters::show(&service.pool, letter).await.unwrap();
    let window = Window::new(Duration::from_hours(24)).unwrap();
    declare(&service.pool, assigned.id, Some(window)).await.unwrap();
    let sweep_lease =
        SweepLease::take(&service.pool, assigned.id, &"a".into(), false).await.unwrap().unwrap();
    sweep_lease.mark(&[LogEnd { partition: (*assigned.partition).clone(), end: 0 }]).await.unwrap();
    sweep_lease.begin(None, None).await.unwrap().unwrap().next_batch(SweepThrottle::default()).await.unwrap();
    consumers::rename(&service.pool, "Credits", "Deposits").await.unwrap();
}

#[tokio::test]
async fn c20_a_missing_create_privilege_is_named() {
    let service = Service::new().await;
    let failure = migrate(&service.pool).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Configuration);
    let text = failure.to_string();
    assert!(text.contains("CREATE on database") && text.contains(&service.role), "{text}");

    execute(service.database(), "CREATE SCHEMA handstamp").await;
    let text = migrate(&service.pool).await.unwrap_err().to_string();
    assert!(text.contains("CREATE on schema handstamp"), "{text}");
}

#[tokio::test]
async fn c20_create_on_an_existing_schema_suffices_to_migrate() {
    let service = Service::new().await;
    let grant =
        format!("CREATE SCHEMA handstamp; GRANT CREATE, USAGE ON SCHEMA handstamp TO {}", service.role);
    execute(service.database(), &grant).await;
    migrate(&service.pool).await.unwrap();
    require_migrated(&service.pool).await.unwrap();
}

#[tokio::test]
async fn c21_the_applications_migration_table_is_left_alone() {
    let database = empty_database().await;
    execute(
        &database,
        "CREATE TABLE _sqlx_migrations (version int8); INSERT INTO _sqlx_migrations VALUES (20260101)",
    )
    .await;
    for _ in 0..2 {
        migrate(&database.pool).await.unwrap();
    }
    let rows: Vec<i64> =
        sqlx::query_scalar("SELECT version FROM _sqlx_migrations").fetch_all(&database.pool).await.unwrap();
    assert_eq!(rows, [20_260_101]);
}

#[tokio::test]
async fn c20_missing_daily_table_privileges_are_reported_early() {
    let service = Service::new().await;
    let sql = migration_sql::<Postgres>(&service.role, 0);
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&service.database().pool).await.unwrap();
    let credits = Consumer::of::<Credits>(&());
    let consumer = consumers::register(&service.pool, &credits.registration(None, &[])).await.unwrap();
    days::prepare(&service.pool, consumer).await.unwrap();
    execute(service.database(), &format!("REVOKE EXECUTE ON FUNCTION {{make_day}} FROM {}", service.role))
        .await;
    let refused = days::prepare(&service.pool, consumer).await.unwrap_err();
    assert_eq!(refused.kind(), FailureKind::Configuration, "{refused}");
    assert!(refused.to_string().contains("migrate --print"), "{refused}");
}

#[tokio::test]
async fn an_existing_role_can_use_later_tables_without_a_new_grant() {
    let service = Service::new().await;
    let owner = &service.database().pool;
    sqlx::raw_sql(AssertSqlSafe(migration_sql::<Postgres>(&service.role, 0))).execute(owner).await.unwrap();
    execute(
        service.database(),
        "DROP TABLE {heartbeats}, {activity}, {predecessors}, {predecessor_gaps}, {key_history};
         DROP FUNCTION {record_key_event} CASCADE;
         DELETE FROM {migrations} WHERE version IN (18, 27, 55, 56, 57, 59)",
    )
    .await;
    migrate(owner).await.unwrap();

    let (id, totals) = (db::ConsumerId(1), MessageCounts { applied: 1, ..MessageCounts::default() });
    heartbeats::write(&service.pool, id, Uuid::nil(), totals, &WorkerStatus::default()).await.unwrap();
    heartbeats::prune(&service.pool, id).await.unwrap();
    assert!(consumers::switches::open(&service.pool, id, "old", "claim").await.unwrap().is_open);
    consumers::register(&service.pool, &Consumer::of::<Credits>(&()).registration(None, &[])).await.unwrap();
    consumers::key_history::record_upsert(&service.pool, "Credits", id).await.unwrap();
}

const CALLS: [&str; 4] = [
    "SELECT handstamp.submit('Credits', '5', id => 'a', headers => '{}')",
    "SELECT handstamp.submit('Credits', '5'::jsonb, run_at => now())",
    "SELECT handstamp.publish('orders', '5')",
    "SELECT handstamp.publish('orders', '5'::jsonb, via => 'sink')",
];

/// Returns a role that may use the schema, which was migrated under these default privileges.
pub async fn producer(defaults: &str) -> Service {
    let service = Service::new().await;
    let pool = &service.database().pool;
    grant(&service, &format!("ALTER DEFAULT PRIVILEGES {defaults}")).await;
    migrate(pool).await.unwrap();
    consumers::register(pool, &Consumer::of::<Credits>(&()).registration(None, &[])).await.unwrap();
    grant(&service, "GRANT USAGE ON SCHEMA handstamp TO shop").await;
    service
}

#[tokio::test]
async fn default_privileges_withhold_no_routine_that_runs_as_its_caller() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    let withheld = "
        SELECT proname::text FROM pg_proc
        WHERE pronamespace = 'handstamp'::regnamespace AND NOT prosecdef AND prorettype <> 'trigger'::regtype
          AND NOT has_function_privilege(oid, 'EXECUTE')";
    assert_eq!(sqlx::query_scalar::<_, String>(withheld).fetch_all(&service.pool).await.unwrap(), [""; 0]);
}

/// Runs statements that call the role `shop`.
pub async fn grant(service: &Service, sql: &str) {
    execute(service.database(), &sql.replace("shop", &service.role)).await;
}

async fn assert_produces(service: &Service) {
    // The job is new, then has failed, then is closed.
    for (change, is_refused) in [
        ("attempts = 0", false),
        ("reason = 'failed', replay_at = NULL", true),
        ("closed_at = now(), outcome = 'replayed'", false),
    ] {
        execute(service.database(), &format!("UPDATE {{dead_letters}} SET {change}")).await;
        let mut refusals = 0;
        for call in CALLS {
            if let Err(error) = sqlx::raw_sql(call).execute(&service.pool).await {
                assert_eq!(error.as_database_error().unwrap().constraint(), Some("job_has_ended"), "{error}");
                refusals += 1;
            }
        }
        assert_eq!(refusals > 0, is_refused, "{change}");
    }
}

async fn assert_denied(service: &Service, statements: &[&'static str]) {
    for &statement in statements {
        let error = sqlx::raw_sql(statement).execute(&service.pool).await.expect_err(statement);
        assert_eq!(error.as_database_error().unwrap().code().unwrap(), "42501", "{statement}: {error}");
    }
}

#[tokio::test]
async fn the_documented_grants_suffice_for_the_sql_functions_and_expose_no_job() {
    const PAGE: &str = include_str!("../../../../docs/guide/plain-sql.md");
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    assert_denied(&service, &CALLS).await;
    for line in PAGE.lines().filter(|line| line.starts_with("GRANT ")) {
        grant(&service, line).await;
    }
    assert_produces(&service).await;
    let others = [
        "SELECT FROM handstamp.dead_letters",
        "UPDATE handstamp.dead_letters SET payload = ''",
        "DELETE FROM handstamp.dead_letters",
        "SELECT FROM handstamp.timers",
        "SELECT FROM handstamp.outbox",
    ];
    assert_denied(&service, &others).await;
}

#[tokio::test]
async fn a_role_that_may_only_insert_is_told_the_grant_for_repeating_a_job() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    grant(&service, "GRANT INSERT ON {dead_letters}, {timers} TO shop; GRANT SELECT ON {consumers} TO shop")
        .await;
    let in_sql = async || {
        sqlx::raw_sql("SELECT handstamp.submit('Credits', '5', id => 'a')").execute(&service.pool).await
    };
    let in_rust = async || {
        let job = handstamp::Job::untyped("Credits", &5).id("b");
        handstamp::Outbox::without_relay().submit(&mut *service.pool.acquire().await?, job).await
    };
    in_sql().await.unwrap();
    in_rust().await.unwrap();
    let error = in_rust().await.unwrap_err().to_string();
    assert!(error.contains("handstamp migrate --print --role"), "{error}");
    let error = in_sql().await.unwrap_err();
    let (_, remedy) = error.as_database_error().unwrap().message().split_once("run ").expect("a remedy");
    execute(service.database(), remedy).await;
    in_sql().await.unwrap();
}

#[tokio::test]
async fn row_security_that_hides_the_migrations_is_named() {
    let service = Service::new().await;
    let sql = migration_sql::<Postgres>(&service.role, 0);
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&service.database().pool).await.unwrap();
    execute(service.database(), "ALTER TABLE {migrations} ENABLE ROW LEVEL SECURITY").await;
    for result in [migrate(&service.pool).await, require_migrated(&service.pool).await] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("row-level security hides") && !error.contains("empty"), "{error}");
    }
}

#[tokio::test]
async fn privileges_on_the_tables_suffice_for_the_sql_functions() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    let script = "GRANT INSERT ON {outbox}, {sink_outbox}, {timers} TO shop;
                  GRANT SELECT ON {consumers}, {leases} TO shop;
                  GRANT SELECT, INSERT, UPDATE, DELETE ON {dead_letters} TO shop";
    grant(&service, script).await;
    assert_produces(&service).await;
}

#[tokio::test]
async fn default_privileges_let_no_role_submit_or_publish() {
    let service = producer("GRANT EXECUTE ON FUNCTIONS TO shop").await;
    assert_denied(&service, &CALLS).await;
    // As after a restore without privileges.
    grant(&service, "GRANT EXECUTE ON ALL ROUTINES IN SCHEMA handstamp TO PUBLIC").await;
    assert_denied(&service, &CALLS).await;
    let direct = [
        "CALL handstamp.submit_as_owner('Credits', '5', NULL, NULL, NULL, NULL)",
        "CALL handstamp.publish_as_owner('orders', '5', NULL, NULL, '', NULL)",
    ];
    assert_denied(&service, &direct).await;
}

#[tokio::test]
async fn a_grant_of_all_functions_lets_no_role_submit_or_publish() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    grant(&service, "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA handstamp TO shop").await;
    assert_denied(&service, &CALLS).await;
}

#[tokio::test]
async fn a_job_from_a_producer_with_one_grant_runs_once() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    let database = service.database();
    execute(database, "CREATE TABLE effect (event text)").await;
    register::<note>(&database.pool).await.unwrap();
    grant(&service, "GRANT EXECUTE ON ROUTINE {submit_as_owner} TO shop").await;
    let worker = handstamp::Worker::builder(database.pool.clone()).consume_enqueued::<note>();
    // The second call repeats the id that the first one generated.
    let mut id: Option<String> = None;
    for _ in 0..2 {
        let submit = sqlx::query_scalar(r#"SELECT handstamp.submit('notes', '"a"', $1)"#).bind(id);
        id = submit.fetch_one(&service.pool).await.unwrap();
        run_pending(&worker).await.unwrap();
        assert_eq!(effects(database).await, ["a"]);
    }
    assert_denied(&service, &["SELECT handstamp.publish('orders', '5')"]).await;
}

#[tokio::test]
async fn a_service_relays_events_after_a_cleaner_removed_shards() {
    let service = Service::new().await;
    let (database, pool) = (service.database(), &service.pool);
    sqlx::raw_sql(AssertSqlSafe(migration_sql::<Postgres>(&service.role, 0)))
        .execute(&database.pool)
        .await
        .unwrap();
    for cleaner in ["TRUNCATE {outbox_shards}", "DELETE FROM {outbox_shards} WHERE shard % 2 = 0"] {
        execute(database, cleaner).await;
        execute(database, "SELECT {publish}('orders', '1', n::text) FROM generate_series(1, 20) n").await;
        assert!(outbox::depth(pool).await.unwrap().oldest.is_some());
        for _ in 0..5 {
            if let Ok(locked) = LockedEvents::next(pool, "kafka", &Round::default()).await.unwrap() {
                let sent: Vec<_> = locked.events.iter().map(|event| (event.shard, event.id)).collect();
                locked.done(&sent, &[]).await.unwrap();
            }
        }
        assert_eq!(outbox::depth(pool).await.unwrap().events, 0, "{cleaner}");
    }
}
