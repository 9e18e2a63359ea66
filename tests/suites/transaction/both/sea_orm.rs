//! Handlers that use SeaORM.

use handstamp::testing::{published, torture};
use handstamp::{BoxError, EventId, Record, SeaOrmConnection, apply, idempotent};
use sea_orm::{
    ActiveModelTrait as _, ConnectionTrait, DbErr, EntityTrait as _, Set, TransactionSession as _,
    TransactionTrait as _,
};

use super::{Store, effects, new_database};
use crate::messages::message;

mod effect {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "effect")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub event: String,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

async fn insert(db: &impl ConnectionTrait, event: &str) -> Result<(), DbErr> {
    effect::ActiveModel { event: Set(event.to_owned()) }.insert(db).await.map(drop)
}

#[idempotent(consumer = "entities", key = header("event_id"))]
async fn entities(EventId(id): EventId, db: &SeaOrmConnection<'_, Store>) -> Result<(), BoxError> {
    insert(db, &id).await?;
    assert!(effect::Entity::find_by_id(&id).one(db).await?.is_some());
    insert(&db.begin().await?, "dropped").await?;
    let savepoint = db.begin().await?;
    insert(&savepoint, "rolled back").await?;
    assert!(insert(db, "outside").await.is_err());
    savepoint.rollback().await?;
    db.transaction(|db| Box::pin(insert(db, "released"))).await?;
    db.inbox().await.publish(Record::to("events")).await?;
    if id == "failing" {
        db.execute_unprepared("SELECT missing").await?;
    }
    Ok(())
}

#[tokio::test]
async fn entities_and_savepoints_write_in_the_inbox_transaction() {
    let database = new_database().await;
    torture::<entities>(&database.pool, &[message("a"), message("b")], async || effects(&database).await)
        .await
        .unwrap();
    let failure = apply::<entities>(&database.pool, &message("failing")).await.unwrap_err();
    assert!(failure.to_string().contains("missing"), "{failure}");
    assert_eq!(effects(&database).await, ["a", "released", "b", "released"]);
    assert_eq!(published(&database.pool).await.unwrap().len(), 2);
}
