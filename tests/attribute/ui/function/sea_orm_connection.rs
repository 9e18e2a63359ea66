use handstamp::idempotent;

// The attribute recognises SeaORM's types by name.
struct DatabaseConnection;
struct DatabaseTransaction;
trait ConnectionTrait {}

#[idempotent(consumer = "pool", key = header("id"))]
async fn pool(_: &DatabaseConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "shared", key = header("id"))]
async fn shared(_: &DatabaseTransaction) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "mutable", key = header("id"))]
async fn mutable(_: &mut DatabaseTransaction) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "generic", key = header("id"))]
async fn generic(_: &impl ConnectionTrait) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
