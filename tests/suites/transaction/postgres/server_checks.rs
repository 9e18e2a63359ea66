use handstamp::FailureKind;
use handstamp_inbox::server::examine;
use sqlx::PgPool;
use uuid::Uuid;

use super::empty_database;
use crate::database::{administer, server};

#[tokio::test]
async fn the_test_server_passes_the_checks() {
    let database = empty_database().await;
    for _ in 0..3 {
        examine(&database.pool).await.unwrap();
    }
}

#[tokio::test]
async fn a_non_utf8_database_is_refused() {
    let name = format!("transaction_{}", Uuid::now_v7().simple());
    administer(format!("CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")).await;
    let pool = PgPool::connect_with(server().database(&name)).await.unwrap();
    let failures = [examine(&pool).await.unwrap_err(), handstamp::migrate(&pool).await.unwrap_err()];
    pool.close().await;
    administer(format!("DROP DATABASE {name} WITH (FORCE)")).await;
    for failure in failures {
        assert_eq!(failure.kind(), FailureKind::Configuration);
        assert!(failure.to_string().contains("LATIN1; handstamp needs"), "{failure}");
    }
}
