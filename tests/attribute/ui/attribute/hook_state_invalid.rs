use handstamp::idempotent;

#[idempotent(consumer = "empty", key = header("id"), around = as_tenant())]
async fn empty(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "bare", key = header("id"), around = as_tenant(Tenants))]
async fn bare(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "two", key = header("id"), around = as_tenant(State<A>, State<B>))]
async fn two(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
