//! `#[cfg(…)]` on parameters and around handlers, true (`all()`) and false (`any()`).

use handstamp::{Handler, Headers, Json, Text, idempotent};
use sqlx::PgConnection;

#[cfg(any())]
struct Audit;

#[idempotent(consumer = "a", key = header("event_id"))]
async fn absent(
    _: &mut PgConnection,
    #[cfg(any())] audit: handstamp::State<Audit>,
    #[allow(unused_variables)] Json(credit): Json<u32>,
) -> sqlx::Result<()> {
    #[cfg(any())]
    audit.0.note();
    Ok(())
}

#[idempotent(consumer = "a", key = header("event_id"))]
async fn present(
    #[cfg(not(any()))]
    #[cfg(not(any()))]
    _: Text,
    _: &mut PgConnection,
    #[cfg(not(any()))]
    #[cfg(any())]
    _: handstamp::State<Audit>,
    _: Headers,
) -> sqlx::Result<()> {
    Ok(())
}

#[cfg(any())]
#[idempotent(consumer = "a", key = header("event_id"))]
async fn above(_: Unknown, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "a", key = header("event_id"))]
#[cfg(any())]
async fn below(_: Unknown, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

/// Free for whoever wants the name, since no handler took it.
#[allow(non_camel_case_types)]
struct below;

/// Kept.
#[idempotent(consumer = "a", key = header("event_id"))]
#[cfg_attr(all(), allow(unused_variables))]
#[deprecated = "kept as well"]
async fn attributes(text: Text, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

#[idempotent(consumer = "listed", key = header("event_id"))]
async fn listed(_: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn worker(pool: sqlx::PgPool) {
    let _ = handstamp::Worker::builder(pool).consumers(handstamp::consumers![
        #[cfg(any())]
        above => "nothing",
        #[cfg(all())]
        listed => "deposits",
        #[cfg(any())]
        listed => "refunds",
    ]);
}

fn arguments_of<H: Handler<Arguments = A>, A>() {}

#[test]
fn c34_cfg_is_obeyed_on_parameters_and_around_handlers() {
    arguments_of::<absent, ((), (Json<u32>, ()))>();
    arguments_of::<present, (Text, ((), (Headers, ())))>();
    arguments_of::<attributes, (Text, ())>();
    let _ = below;
    // It is not run.
    let _ = worker;
}
