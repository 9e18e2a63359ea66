//! Batched handlers that keep state in their transaction get the results of one transaction per message.

use handstamp::{BoxError, Effects, Inbox, Json, idempotent};
use handstamp_tests::{Logs, Record, Running};
use sqlx::{AssertSqlSafe, Postgres};

use crate::fixture::{WorkerFixture, event_id};

const STORE_RESULT: &str = "store a result";

#[idempotent(consumer = "scripts", key = header("event_id"), batch = 500)]
async fn script(Json(statements): Json<Vec<String>>, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
    for sql in statements {
        if sql == STORE_RESULT {
            inbox.store_result(&1).await?;
        } else {
            sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut **inbox).await?;
        }
    }
    Ok(())
}

#[idempotent(consumer = "recorded-scripts", key = header("event_id"))]
#[expect(clippy::unnecessary_wraps, reason = "handlers return a Result")]
fn recorded(Json(statements): Json<Vec<String>>, effects: &mut Effects) -> Result<(), BoxError> {
    for sql in statements {
        effects.execute(AssertSqlSafe(sql), ());
    }
    Ok(())
}

/// Produces 100 messages, each with the statements that `of` returns for its number.
async fn fixture_with(setup: &str, of: impl Fn(usize) -> Vec<&'static str>) -> WorkerFixture {
    let fixture = WorkerFixture::new(1).await;
    sqlx::raw_sql(AssertSqlSafe(setup)).execute(fixture.database.pool()).await.expect("the setup runs");
    let record = |number| {
        Record::new(serde_json::json!(of(number)).to_string()).header("event_id", &*event_id(number))
    };
    fixture.topic.produce_all((0..100).map(record)).await;
    fixture
}

async fn run(fixture: &WorkerFixture) -> Vec<String> {
    let mut worker = Running::start(fixture.worker().consume::<script>(fixture.topic.name()));
    worker.until_done(100).await;
    worker.stop().await.expect("a graceful shutdown");
    fixture.effects().await
}

#[tokio::test]
async fn a_staging_table_is_empty_for_each_message() {
    for create in [
        "CREATE TEMP TABLE IF NOT EXISTS staged (event text) ON COMMIT DELETE ROWS",
        "CREATE TEMP TABLE staged (event text) ON COMMIT DROP",
    ] {
        let copy = "INSERT INTO staged VALUES ('x'); INSERT INTO effects (event, attempt) SELECT event, 1 FROM staged";
        assert_eq!(run(&fixture_with("", |_| vec![create, copy]).await).await.len(), 100);
    }
}

const TENANT: &str = "CREATE SCHEMA tenant; CREATE TABLE tenant.effects (event text, attempt int)";

fn every_other_has_a_tenant(number: usize) -> Vec<&'static str> {
    [
        "SELECT set_config('search_path', 'tenant', true)",
        "INSERT INTO effects (event, attempt) VALUES ('x', 1)",
    ][number % 2..]
        .to_vec()
}

#[tokio::test]
async fn a_search_path_does_not_reach_the_next_message() {
    assert_eq!(run(&fixture_with(TENANT, every_other_has_a_tenant).await).await.len(), 50);
}

#[tokio::test]
async fn a_recorded_search_path_does_not_reach_the_next_message() {
    let fixture = fixture_with(TENANT, every_other_has_a_tenant).await;
    Running::start(fixture.worker().consume::<recorded>(fixture.topic.name())).until_done(100).await;
    assert_eq!(fixture.effects().await.len(), 50);
}

#[tokio::test]
async fn a_time_zone_is_noticed_even_if_a_later_message_sets_it_back() {
    let fixture = fixture_with("", |number| match number {
        25 => vec!["SET LOCAL TIME ZONE 'Asia/Tokyo'"],
        26 => vec!["INSERT INTO effects (event, attempt) VALUES (current_setting('TimeZone'), 1)"],
        _ => vec!["SET LOCAL TIME ZONE 'UTC'"],
    });
    assert_eq!(run(&fixture.await).await, ["UTC"]);
}

/// `pg_read_all_settings` is a role that every server has, with no privileges on the inbox.
const NARROW_ROLE: &str = "
    GRANT ALL ON effects, effects_id_seq TO PUBLIC;
    CREATE FUNCTION same_role() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN ASSERT NEW.event = current_setting(''role''); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER same_role AFTER INSERT ON effects INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION same_role()";
const SET_ROLE: &str = "SET LOCAL ROLE pg_read_all_settings";
const INSERT_ROLE: &str = "INSERT INTO effects (event, attempt) VALUES (current_setting('role'), 1)";

#[tokio::test]
async fn a_narrow_role_holds_for_its_message_and_its_deferred_triggers_only() {
    let fixture = fixture_with(NARROW_ROLE, |number| [SET_ROLE, INSERT_ROLE][number % 2..].to_vec()).await;
    assert_eq!(run(&fixture).await, ["pg_read_all_settings", "none"].repeat(50));
}

#[tokio::test]
async fn a_narrow_role_can_write_through_the_inbox_and_is_kept() {
    let fixture = fixture_with(NARROW_ROLE, |_| vec![SET_ROLE, STORE_RESULT, INSERT_ROLE]).await;
    assert_eq!(run(&fixture).await, ["pg_read_all_settings"; 100]);
}

#[tokio::test]
async fn a_handler_without_state_keeps_its_batches() {
    let logs = Logs::capture();
    run(&fixture_with("", |_| Vec::new()).await).await;
    assert_eq!(logs.with("its own transaction"), [""; 0]);
}

#[tokio::test]
async fn a_narrow_role_set_without_local_does_not_stay_on_the_connection() {
    let fixture = fixture_with(NARROW_ROLE, |number| {
        ["SET ROLE pg_read_all_settings", INSERT_ROLE][number % 2..].to_vec()
    })
    .await;
    assert_eq!(run(&fixture).await, ["pg_read_all_settings", "none"].repeat(50));
}
