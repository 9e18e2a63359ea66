use handstamp::{Message, Next, idempotent};

async fn audit(_: &Message, _: Next<'_, sqlx::Postgres>) {}

#[idempotent(consumer = "credits", key = message_key, around = audit)]
async fn credit(_: &mut sqlx::PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {}
