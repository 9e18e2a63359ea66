use handstamp::{Effects, Reply, idempotent};

#[idempotent(consumer = "order", key = idempotency_key, effect = lease("60 seconds"), on_unknown = park)]
async fn order(_: &mut Effects) -> sqlx::Result<Reply> {
    Ok(Reply::new(201))
}

fn main() {}
