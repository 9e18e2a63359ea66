//! A message sees nothing of another's transaction, and a handler that shares one is refused where it would.

use futures_util::future::join_all;
use handstamp::{BoxError, Effects, Json, Message, Next, Worker, WorkerBuilder, idempotent};
use handstamp_tests::{Running, unique};
use sqlx::{PgConnection, PgPool, Postgres};

use super::both::shop::Source::{Jobs, Kafka, Queue};
use super::both::shop::{Consume, KNOWN, Move, NEW, Shop, Source, consume};

const FILE: &str = "INSERT INTO filed (number, customer) VALUES ($1, $2)";
const FILED: &str = "
    CREATE TABLE filed (number int8, customer int8, at timestamptz DEFAULT now(),
                        tenant text DEFAULT nullif(current_setting('app.tenant', true), ''))";

/// Only an event from the new city has a tenant.
async fn file(event: Move, conn: &mut PgConnection) -> sqlx::Result<()> {
    if event.city == NEW {
        sqlx::query("SELECT set_config('app.tenant', $1, true)").bind(event.city).execute(&mut *conn).await?;
    }
    sqlx::query(FILE).bind(event.number).bind(event.customer).execute(conn).await.map(drop)
}

macro_rules! handlers {
    ($($name:ident($($options:tt)*);)*) => {$(
        #[idempotent(consumer = "moves", key = header("event_id"), $($options)*)]
        async fn $name(event: Json<Move>, conn: &mut PgConnection) -> sqlx::Result<()> {
            file(event.0, conn).await
        }
    )*};
}

handlers! {
    default();
    stored(mode = stored);
    batched(batch = 10);
    hooked(batch = 10, around = pass);
}

async fn pass(_: &Message, mut next: Next<'_, Postgres>) -> Result<(), BoxError> {
    Ok(next.run().await?)
}

#[idempotent(consumer = "moves", key = header("event_id"))]
#[expect(clippy::unnecessary_wraps, reason = "handlers return a Result")]
fn recorded(Json(event): Json<Move>, effects: &mut Effects) -> Result<(), BoxError> {
    effects.execute(FILE, (event.number, event.customer));
    Ok(())
}

#[tokio::test]
async fn each_message_has_its_own_settings_and_time() {
    let paths: [(Source, Consume); 4] = [
        (Kafka(1), consume!(default)),
        (Kafka(1), consume!(stored)),
        (Queue, consume!(default)),
        (Jobs, consume!(default)),
    ];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.execute(FILED).await;
        shop.send((0..100).flat_map(|customer| [(customer, NEW), (customer, KNOWN)])).await;
        let worker = shop.start(handler);
        shop.until("filed", 200).await;
        worker.stop().await.unwrap();
        assert_eq!(shop.count("filed WHERE number % 2 = 1 AND tenant IS NOT NULL").await, 0, "{source:?}");
        let stale = "filed a JOIN filed b USING (customer) WHERE a.number < b.number AND a.at >= b.at";
        assert_eq!(shop.count(stale).await, 0, "{source:?}");
    }))
    .await;
}

type Add = fn(WorkerBuilder<Postgres, ()>) -> WorkerBuilder<Postgres, ()>;

/// Returns why a worker with a plain role does not start after this setup, in which `APP` stands for that role.
async fn refusal(setup: &str, add: Add) -> Option<String> {
    let (shop, role) = (Shop::new(Jobs).await, unique("app"));
    shop.execute(&format!("CREATE ROLE {role} LOGIN; {FILED}; GRANT INSERT ON filed TO {role}")).await;
    let grants = handstamp::migration_sql::<Postgres>(&role, i32::MAX);
    sqlx::raw_sql(sqlx::AssertSqlSafe(grants)).execute(&shop.pool).await.unwrap();
    shop.execute(&setup.replace("APP", &role)).await;
    let pool = PgPool::connect_lazy_with(shop.keeper.options().username(&role));
    let mut worker = Running::start(add(Worker::builder(pool.clone())));
    let refusal = tokio::select! {
        ended = worker.ended() => Some(ended.unwrap_err().to_string()),
        () = shop.until("{}consumers", 1) => None,
    };
    if refusal.is_none() {
        worker.stop().await.unwrap();
    }
    pool.close().await;
    shop.execute(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
    refusal
}

const POLICY: &str = "
    ALTER TABLE filed ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON filed USING (tenant = current_setting('app.tenant'))";

#[tokio::test]
async fn a_sharing_handler_without_a_hook_is_refused_under_a_policy_that_reads_a_setting() {
    let through_function = "
        ALTER TABLE filed ENABLE ROW LEVEL SECURITY;
        CREATE FUNCTION tenant() RETURNS text LANGUAGE sql AS $$ SELECT current_setting('app.tenant', true) $$;
        CREATE POLICY own ON filed TO APP WITH CHECK (tenant = tenant())";
    let cases: [(&str, Add); 3] = [
        (POLICY, WorkerBuilder::consume_enqueued::<batched>),
        (POLICY, WorkerBuilder::consume_enqueued::<recorded>),
        (through_function, WorkerBuilder::consume_enqueued::<batched>),
    ];
    for (setup, add) in cases {
        let text = refusal(setup, add).await.expect(setup);
        assert!(text.contains("on filed reads `app.tenant`") && text.contains("`around`"), "{text}");
    }
    assert_eq!(refusal(POLICY, WorkerBuilder::consume_enqueued::<default>).await, None);
    assert_eq!(refusal(POLICY, WorkerBuilder::consume_enqueued::<hooked>).await, None);
}

#[tokio::test]
async fn a_policy_that_does_not_bind_the_role_stops_nothing() {
    for change in [
        "REVOKE ALL ON filed FROM APP",
        "ALTER TABLE filed DISABLE ROW LEVEL SECURITY",
        "ALTER POLICY own ON filed TO pg_monitor",
        "ALTER ROLE APP BYPASSRLS",
        "CREATE SCHEMA other; ALTER TABLE filed SET SCHEMA other",
    ] {
        let setup = format!("{POLICY}; {change}");
        assert_eq!(refusal(&setup, WorkerBuilder::consume_enqueued::<batched>).await, None, "{change}");
    }
}

#[tokio::test]
async fn a_sharing_handler_is_refused_if_a_deferred_trigger_depends_on_a_setting() {
    let trigger = |check: &str| {
        format!(
            "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN ASSERT {check}; RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON filed INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit()"
        )
    };
    let (reading, plain) = (trigger("NEW.tenant = current_setting('app.tenant')"), trigger("NEW.number > 0"));
    for setup in [reading.clone(), format!("{plain}; {POLICY}")] {
        let text = refusal(&setup, WorkerBuilder::consume_enqueued::<hooked>).await.expect(&setup);
        assert!(text.contains("deferred trigger audit on filed"), "{text}");
    }
    let elsewhere = format!(
        "{reading}; ALTER ROLE APP SUPERUSER; CREATE SCHEMA other; ALTER TABLE filed SET SCHEMA other"
    );
    for setup in [plain, elsewhere, format!("{reading}; REVOKE ALL ON filed FROM APP")] {
        assert_eq!(refusal(&setup, WorkerBuilder::consume_enqueued::<hooked>).await, None);
    }
}

#[idempotent(consumer = "moves", key = header("event_id"))]
async fn deallocates(conn: &mut PgConnection) -> sqlx::Result<()> {
    for _ in 0..2 {
        sqlx::query("SELECT 1").execute(&mut *conn).await?;
        sqlx::Executor::execute(&mut *conn, "DEALLOCATE ALL").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_lost_prepared_statement_stops_the_worker_and_parks_nothing() {
    let mut shop = Shop::new(Queue).await;
    shop.send([(0, KNOWN)]).await;
    let error = shop.start(consume!(deallocates)).ended().await.unwrap_err().to_string();
    assert!(error.contains("`max_prepared_statements` above 0"), "{error}");
    assert_eq!(shop.count("{}dead_letters").await, 0);
}
