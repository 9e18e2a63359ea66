//! `torture` compares a batch with single transactions.

use handstamp::testing::{TortureError, Trial, torture};
use handstamp::{Json, Message, idempotent};
use sqlx::AssertSqlSafe;

use super::{Connection, effects, execute, new_database};

#[idempotent(consumer = "scripts", key = header("event_id"), batch = 500)]
async fn script(Json(sql): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::raw_sql(AssertSqlSafe(format!("{sql}; INSERT INTO effect VALUES ('x')")))
        .execute(conn)
        .await
        .map(drop)
}

async fn tortured(scripts: [&str; 2]) -> Result<usize, TortureError> {
    let database = new_database().await;
    execute(&database, "CREATE TABLE audit (who text, id serial, token uuid DEFAULT gen_random_uuid(), at timestamptz DEFAULT now(),
                             second int8 DEFAULT extract(epoch FROM now()));
         INSERT INTO audit VALUES ('a'); GRANT INSERT ON effect TO PUBLIC").await;
    let message = |index: usize| {
        Message::builder()
            .header("event_id", index.to_string())
            .payload(serde_json::json!(scripts[index]).to_string())
            .build()
    };
    torture::<script>(&database.pool, &[0, 1].map(message), async || effects(&database).await).await
}

#[tokio::test]
async fn state_that_reaches_the_next_message_is_found() {
    let staged = "CREATE TEMP TABLE IF NOT EXISTS staged (who text) ON COMMIT DELETE ROWS;
                  INSERT INTO staged VALUES ('a'); INSERT INTO audit SELECT * FROM staged";
    for scripts in [
        [staged; 2],
        ["SET LOCAL app.tenant = 'a'", "INSERT INTO audit VALUES (current_setting('app.tenant', true))"],
        ["SET LOCAL app.tenant = 'a'", "DELETE FROM audit WHERE who = current_setting('app.tenant', true)"],
    ] {
        let error = tortured(scripts).await.unwrap_err();
        assert!(
            matches!(error.faults(), [fault] if fault.trial == Trial::Batched && fault.why.contains("public.audit")),
            "{error}"
        );
    }
}

#[tokio::test]
async fn state_that_every_message_sets_passes_despite_generated_columns() {
    for sql in [
        "SET LOCAL app.tenant = 'a'; SAVEPOINT s; INSERT INTO audit VALUES (current_setting('app.tenant'))",
        "DELETE FROM audit; INSERT INTO audit VALUES ('b')",
        "SET LOCAL ROLE pg_read_all_settings",
    ] {
        assert!(tortured([sql; 2]).await.unwrap() > 0);
    }
}
