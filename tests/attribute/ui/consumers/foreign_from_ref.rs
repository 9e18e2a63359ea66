use handstamp::{Json, State, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

/// Stands in for axum's trait.
trait FromRef<S> {}

#[derive(Clone)]
struct Rates;
#[derive(Clone)]
struct App;

impl FromRef<App> for Rates {}

#[idempotent(consumer = "quotes", key = header("event_id"))]
async fn quote(_: Json<u32>, _: State<Rates>, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

async fn run(pool: PgPool) {
    let _ = Worker::builder(pool).state(App).consume_enqueued::<quote>().run().await;
}

fn main() {}
