use handstamp::__private::{KeySource, Options};
use handstamp::{FailureKind, Handler, apply};
use sqlx::SqliteConnection;
use uuid::Uuid;

use super::new_database;
use crate::messages::message;

#[derive(Debug)]
struct Dated {}

impl Handler for Dated {
    const CONSUMER: &'static str = "dated";
    const KEY: KeySource = KeySource::Uuid(&KeySource::Header("event_id"));
    const OPTIONS: Options = Options::new().retention_ms(86_400_000).by_day();
    type Arguments = ();
    type Access = SqliteConnection;
    type Output = Result<(), handstamp::BoxError>;

    async fn call((): (), _: &mut SqliteConnection) -> Self::Output {
        Ok(())
    }
}

#[tokio::test]
async fn daily_tables_are_refused() {
    let database = new_database().await;
    let failure = apply::<Dated>(&database.pool, &message(&Uuid::now_v7().to_string())).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Configuration);
    assert!(failure.to_string().contains("needs PostgreSQL"), "{failure}");
}
