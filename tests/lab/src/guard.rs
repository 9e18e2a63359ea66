//! One message on a real PostgreSQL, whose handler rolls back by itself: its progress must stay where it was.

use std::fs;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use handstamp::{FailureKind, Message, Position, idempotent};
use handstamp_flow::OutOfOrderOffsets;
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_inbox::transaction::{Connections, Tracking};
use handstamp_sim::mutants::{MIGRATIONS, ROOT};
use handstamp_tests::TestDatabase;
use sqlx::{PgConnection, PgPool};
use uuid::Uuid;

const TOPIC: &str = "deposits";

#[idempotent(consumer = "rolls-back", key = header("event_id"))]
async fn rolls_back(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::raw_sql("ROLLBACK").execute(conn).await?;
    Ok(())
}

/// Whether the progress moves past a message that was not applied, with the guard of this workspace.
pub fn moves_past_what_was_rolled_back(workspace: &Path) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let database = TestDatabase::new().await;
        handstamp::migrate(database.pool()).await?;
        install_guard(database.pool(), workspace).await?;
        run_once(database.pool()).await
    })
}

/// Gives each guard procedure the body that it has in a copy of the workspace. A patch to a procedure that a later migration
/// replaces changes nothing, so its mutant survives.
async fn install_guard(pool: &PgPool, workspace: &Path) -> Result<()> {
    let installed = "SELECT pg_get_functiondef(oid), prosrc FROM pg_proc WHERE proname LIKE 'guard%'";
    let procedures: Vec<(String, String)> = sqlx::query_as(installed).fetch_all(pool).await?;
    for file in fs::read_dir(Path::new(ROOT).join(MIGRATIONS))? {
        let file = file?;
        let original = fs::read_to_string(file.path())?;
        let copy = fs::read_to_string(workspace.join(MIGRATIONS).join(file.file_name()))?;
        for (body, patched) in original.split("$$").zip(copy.split("$$")) {
            if let Some((definition, _)) = procedures.iter().find(|(_, installed)| installed == body) {
                sqlx::raw_sql(sqlx::AssertSqlSafe(definition.replace(body, patched))).execute(pool).await?;
            }
        }
    }
    Ok(())
}

async fn run_once(pool: &PgPool) -> Result<bool> {
    let consumer = Consumer::of::<rolls_back>(&());
    let id = consumers::register(pool, &consumer.registration(None, &[TOPIC])).await?;
    let partition = TrackedPartition {
        topic: TOPIC.into(),
        partition: 0,
        cluster: "cluster".into(),
        topic_id: Uuid::from_u128(1),
        incarnation: 1,
    };
    let row = progress::create(pool, id, &partition, 0).await?;
    let (partition, ahead) = (Arc::new(row.partition), OutOfOrderOffsets::default());
    let tracking = Tracking { partition, watermark: 1, acknowledged: 0, ahead, anchor: None };
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::Log(vec![tracking]),
        task: Task::Apply,
        ..Batch::direct()
    };
    let message = Message::builder().header("event_id", "evt-1").position(Position::new(TOPIC, 0, 0)).build();
    let ended = consumer.run(&Connections::of(pool), &[&message], &batch, Box::pin(pending())).await;
    if let Err(failed) = ended {
        ensure!(failed.failure.kind() == FailureKind::TransactionEnded, failed.failure);
    }
    let rows = progress::read(pool, id, TOPIC).await?;
    Ok(rows.iter().any(|row| row.next > 0))
}
