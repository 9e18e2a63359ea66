use std::future::pending;

use handstamp::__private::{KeySource, Options};
use handstamp::{BoxError, EventId, Handler, apply};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::transaction::Connections;
use handstamp_tests::eventually;
use sqlx::postgres::PgPoolOptions;

use super::both::handlers::{Credits, handler};
use super::{Connection, Store, effects, execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT, server};
use crate::messages::{Assigned, message, message_at, run_alone};

handler!(TellsSettings, Options::new().timeout_ms(2_000), |(EventId(_), ()): (EventId, ()), conn| {
    sqlx::query(
        "INSERT INTO effect SELECT current_setting('synchronous_commit') || ' ' ||
             current_setting('statement_timeout') || ' ' || current_setting('lock_timeout') || ' ' ||
             current_setting('idle_in_transaction_session_timeout') || ' ' ||
             current_setting('client_connection_check_interval')",
    )
    .execute(conn)
    .await?;
    Ok(())
});

/// What handlers see on connections that are used once, and again and again.
async fn settings_of(role: &[(&str, &str)]) -> String {
    let mut database = new_database().await;
    let pool = database.pool_of_role(role).await;
    apply::<TellsSettings>(&pool, &message("evt-1")).await.unwrap();
    let (consumer, connections) = (Consumer::of::<TellsSettings>(&()), Connections::keeping(&pool));
    for event in ["evt-2", "evt-3", "evt-4"] {
        run_alone(&consumer, &connections, &message(event), &Batch::direct(), pending()).await.unwrap();
    }
    let mut seen = effects(&database).await;
    assert_eq!(seen.len(), 4);
    seen.dedup();
    assert_eq!(seen.len(), 1, "{seen:?}");
    seen.remove(0)
}

#[tokio::test]
async fn limits_are_set_above_the_handlers_own() {
    let settings = settings_of(&[]).await;
    assert_eq!(settings, "on 3s 5s 7s 1s");
}

#[tokio::test]
async fn an_asynchronous_commit_is_raised() {
    for weak in ["off", "local", "remote_write"] {
        let settings = settings_of(&[("synchronous_commit", weak)]).await;
        assert!(settings.starts_with("on "), "{weak}: {settings}");
    }
}

#[tokio::test]
async fn a_stronger_commit_is_not_lowered() {
    let settings = settings_of(&[("synchronous_commit", "remote_apply")]).await;
    assert!(settings.starts_with("remote_apply "), "{settings}");
}

#[tokio::test]
async fn the_roles_shorter_limits_win() {
    let shorter = [
        ("statement_timeout", "900ms"),
        ("lock_timeout", "600ms"),
        ("idle_in_transaction_session_timeout", "6s"),
        ("client_connection_check_interval", "200ms"),
    ];
    let settings = settings_of(&shorter).await;
    assert_eq!(settings, "on 900ms 600ms 6s 200ms");
}

#[tokio::test]
async fn a_lock_wait_ends_before_the_roles_statement_timeout() {
    assert_eq!(settings_of(&[("statement_timeout", "2s")]).await, "on 2s 1500ms 7s 1s");
}

#[tokio::test]
async fn the_roles_longer_limits_are_overridden() {
    let longer = [
        ("statement_timeout", "1min"),
        ("lock_timeout", "1h"),
        ("idle_in_transaction_session_timeout", "2d"),
        ("client_connection_check_interval", "1min"),
    ];
    let settings = settings_of(&longer).await;
    assert_eq!(settings, "on 3s 5s 7s 1s");
}

#[tokio::test]
async fn c19_settings_do_not_outlive_the_transaction() {
    let database = new_database().await;
    let pool = PgPoolOptions::new().max_connections(1);
    let pool = pool.connect_with(server().database(database.name())).await.unwrap();
    apply::<TellsSettings>(&pool, &message("evt-1")).await.unwrap();
    let after: String = sqlx::query_scalar("SHOW lock_timeout").fetch_one(&pool).await.unwrap();
    assert_eq!(after, "0");
}

handler!(LowersCommit, Options::new(), |(EventId(_), ()): (EventId, ()), conn| {
    let seen = "INSERT INTO effect SELECT current_setting('synchronous_commit')";
    sqlx::query(seen).execute(&mut *conn).await?;
    sqlx::query("SET synchronous_commit = off").execute(conn).await?;
    Ok(())
});

#[tokio::test]
async fn a_leaked_asynchronous_commit_setting_is_raised() {
    let database = new_database().await;
    let pool = database.pool_as(|options| options).await;
    apply::<LowersCommit>(&pool, &message("evt-1")).await.unwrap();
    let (consumer, connections) = (Consumer::of::<LowersCommit>(&()), Connections::keeping(&pool));
    for event in ["evt-2", "evt-3", "evt-4"] {
        run_alone(&consumer, &connections, &message(event), &Batch::direct(), pending()).await.unwrap();
    }
    assert_eq!(effects(&database).await, ["on"; 4]);
}

/// Abandons `job` while a deferred trigger runs, and returns the effects once the backend has stopped running it.
async fn abandon_during_commit(database: &Database<Store>, batch: impl Future) -> Vec<String> {
    let trigger = "
        CREATE FUNCTION sleep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(3); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER sleep AFTER INSERT ON effect INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION sleep()";
    execute(database, trigger).await;
    let trigger_runs = eventually(WAIT_TIMEOUT, async || {
        let sleeper =
            "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        Ok(sqlx::query(sleeper).fetch_one(&database.pool).await?)
    });
    tokio::select! {
        _ = batch => panic!("the job ended before its trigger"),
        _ = trigger_runs => {}
    }
    execute(database, "BEGIN; LOCK effect; COMMIT").await;
    effects(database).await
}

#[tokio::test]
async fn a_slow_commit_completes_after_its_caller_gives_up() {
    let (mut database, event) = (new_database().await, message("evt-1"));
    let pool = database.pool_of_role(&[("client_connection_check_interval", "200ms")]).await;
    assert_eq!(abandon_during_commit(&database, apply::<Credits>(&pool, &event)).await, ["evt-1"]);
}

/// The connection has cached that there is no deferred trigger, as it would if a foreign server ran it.
#[tokio::test]
async fn an_unexpectedly_slow_commit_completes_after_its_worker_gives_up() {
    let (database, consumer) = (new_database().await, Consumer::of::<Credits>(&()));
    execute(&database, "DROP TABLE child").await;
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let connections = Connections::keeping(&database.pool);
    let run = async |offset: i64| {
        let origin = Origin::Log(vec![assigned.tracking(offset + 1)]);
        let batch = Batch { coordination: None, attempt: 1, origin, task: Task::Apply, ..Batch::direct() };
        let event = message_at(&format!("evt-{offset}"), offset);
        run_alone(&consumer, &connections, &event, &batch, pending()).await.unwrap();
    };
    run(0).await;
    run(1).await;
    assert_eq!(abandon_during_commit(&database, run(2)).await, ["evt-0", "evt-1", "evt-2"]);
}
