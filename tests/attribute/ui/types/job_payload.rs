use handstamp::{Job, Json, idempotent};

#[idempotent(consumer = "charge", key = header("id"))]
async fn charge(_: Json<u32>, _: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {
    let _ = Job::new::<charge>(&"five");
}
