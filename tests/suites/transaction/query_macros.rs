//! `sqlx::query!` runs in the inbox transaction, on a handler's connection and on its `Inbox`.
//!
//! `tests/.sqlx` describes each statement, in a file named after the SHA-256 of its text.

use handstamp::BoxError;

fn refuse_bad(event: &str) -> Result<(), BoxError> {
    if event == "bad" { Err("a bad event".into()) } else { Ok(()) }
}

mod postgres {
    use handstamp::Disposition::{Applied, Duplicate};
    use handstamp::{BoxError, EventId, FailureKind, Inbox, apply, idempotent};
    use sqlx::{PgConnection, Postgres};

    use super::refuse_bad;
    use crate::database::Database;
    use crate::messages::{kind, message};

    #[idempotent(consumer = "connection", key = header("event_id"))]
    async fn on_connection(EventId(id): EventId, conn: &mut PgConnection) -> Result<(), BoxError> {
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES ($1) RETURNING event", id);
        refuse_bad(&insert.fetch_one(conn).await?.event)
    }

    #[idempotent(consumer = "inbox", key = header("event_id"))]
    async fn on_inbox(EventId(id): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES ($1) RETURNING event", id);
        let rows = insert.fetch_all(&mut *inbox).await?;
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES ($1) RETURNING event", rows[0].event);
        refuse_bad(&insert.fetch_one(inbox).await?.event)
    }

    #[tokio::test]
    async fn checked_statements_apply_once_or_roll_back() {
        let database = Database::<Postgres>::new().await;
        let pool = &database.pool;
        for disposition in [Applied, Duplicate] {
            assert_eq!(apply::<on_connection>(pool, &message("a")).await.unwrap(), disposition);
            assert_eq!(apply::<on_inbox>(pool, &message("b")).await.unwrap(), disposition);
        }
        assert_eq!(kind(apply::<on_connection>(pool, &message("bad")).await), FailureKind::Handler);
        assert_eq!(kind(apply::<on_inbox>(pool, &message("bad")).await), FailureKind::Handler);
        let events = sqlx::query_scalar::<_, String>("SELECT event FROM effect ORDER BY event");
        assert_eq!(events.fetch_all(pool).await.unwrap(), ["a", "b", "b"]);
    }
}

mod sqlite {
    use handstamp::Disposition::{Applied, Duplicate};
    use handstamp::{BoxError, EventId, FailureKind, Inbox, apply, idempotent};
    use sqlx::{Sqlite, SqliteConnection};

    use super::refuse_bad;
    use crate::database::Database;
    use crate::messages::{kind, message};

    #[idempotent(consumer = "connection", key = header("event_id"))]
    async fn on_connection(EventId(id): EventId, conn: &mut SqliteConnection) -> Result<(), BoxError> {
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES (?) RETURNING event", id);
        refuse_bad(&insert.fetch_one(conn).await?.event)
    }

    #[idempotent(consumer = "inbox", key = header("event_id"))]
    async fn on_inbox(EventId(id): EventId, inbox: &mut Inbox<Sqlite>) -> Result<(), BoxError> {
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES (?) RETURNING event", id);
        let rows = insert.fetch_all(&mut *inbox).await?;
        let insert = sqlx::query!("INSERT INTO effect (event) VALUES (?) RETURNING event", rows[0].event);
        refuse_bad(&insert.fetch_one(inbox).await?.event)
    }

    #[tokio::test]
    async fn checked_statements_apply_once_or_roll_back() {
        let database = Database::<Sqlite>::new().await;
        let pool = &database.pool;
        for disposition in [Applied, Duplicate] {
            assert_eq!(apply::<on_connection>(pool, &message("a")).await.unwrap(), disposition);
            assert_eq!(apply::<on_inbox>(pool, &message("b")).await.unwrap(), disposition);
        }
        assert_eq!(kind(apply::<on_connection>(pool, &message("bad")).await), FailureKind::Handler);
        assert_eq!(kind(apply::<on_inbox>(pool, &message("bad")).await), FailureKind::Handler);
        let events = sqlx::query_scalar::<_, String>("SELECT event FROM effect ORDER BY event");
        assert_eq!(events.fetch_all(pool).await.unwrap(), ["a", "b", "b"]);
    }
}
