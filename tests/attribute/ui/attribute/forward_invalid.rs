use handstamp::idempotent;

#[idempotent(consumer = "no_list", key = header("id"), forward = "tenant")]
async fn no_list(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "unquoted", key = header("id"), forward = [tenant])]
async fn unquoted(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "empty", key = header("id"), forward = [""])]
async fn empty(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "reserved", key = header("id"), forward = ["event_id"])]
async fn reserved(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "twice", key = header("id"), forward = ["tenant", "tenant"])]
async fn twice(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
