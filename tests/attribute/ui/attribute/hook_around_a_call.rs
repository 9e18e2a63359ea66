use handstamp::{Effects, idempotent};

#[idempotent(consumer = "charges", key = message_key, effect = lease("60 seconds"), on_unknown = retry, around = audit)]
async fn charge(_: &mut Effects) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
