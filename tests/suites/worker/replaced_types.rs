//! A migration replaces an enum type under a running worker.

use handstamp::{BoxError, Inbox, Job, Json, Notice, idempotent};
use handstamp_tests::{Running, eventually, reached};
use sqlx::{PgConnection, Postgres};

use crate::fixture::{SOON, WorkerFixture, events};

#[derive(sqlx::Type)]
#[sqlx(type_name = "status", rename_all = "lowercase")]
enum Status {
    Paid,
}

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn order(inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    invoice(Json(()), inbox).await?;
    inbox.submit(Job::new::<invoice>(&())).await?;
    Ok(())
}

#[idempotent(consumer = "invoices", key = job_id)]
async fn invoice(_: Json<()>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO orders VALUES ($1)").bind(Status::Paid).execute(conn).await.map(drop)
}

#[tokio::test]
async fn records_and_jobs_continue_without_a_dead_letter() {
    let fixture = WorkerFixture::new(4).await;
    let run = async |sql| {
        sqlx::raw_sql(sql).execute(&mut fixture.connect().await).await.unwrap();
    };
    let until_rows = async |wanted: i64| {
        eventually(SOON, async || {
            let count = sqlx::query_scalar("SELECT count(*) FROM orders");
            reached(count.fetch_one(&mut fixture.connect().await).await?, wanted)
        })
        .await;
    };
    run("CREATE TYPE status AS ENUM ('paid', 'lost'); CREATE TABLE orders (status status)").await;
    let mut worker =
        Running::start(fixture.worker().consume::<order>(fixture.topic.name()).consume_enqueued::<invoice>());
    fixture.topic.produce_all(events(100)).await;
    until_rows(200).await;
    run("ALTER TYPE status RENAME TO old_status; CREATE TYPE status AS ENUM ('paid');
         ALTER TABLE orders ALTER status TYPE status USING status::text::status; DROP TYPE old_status")
    .await;
    fixture.topic.produce_all(events(200).skip(100)).await;
    until_rows(400).await;
    let is_parked =
        |notice: &Notice| matches!(notice, Notice::Done { disposition: handstamp::Disposition::Parked, .. });
    assert!(!worker.heard().iter().any(is_parked));
    worker.stop().await.expect("a clean stop");
}
