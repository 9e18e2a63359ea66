//! Answers requests from any HTTP framework.

use sqlx::Pool;

use handstamp_core::message::Provides;
use handstamp_inbox::api::request::{Reply, Request, RequestHandler};
use handstamp_inbox::api::{DatabaseOf, NeedsOf};
use handstamp_ops::request::Responder;

/// Runs the handler `H` once for a caller's `Idempotency-Key`, and returns the response to send.
///
/// ```
/// use handstamp::{BoxError, Json, Reply, Request, Scope, idempotent, respond};
/// use sqlx::{SqliteConnection, SqlitePool};
///
/// #[idempotent(consumer = "orders", key = idempotency_key, retention = "7 days")]
/// async fn order(Json(cents): Json<i64>, conn: &mut SqliteConnection) -> Result<Reply, BoxError> {
///     let row = sqlx::query("INSERT INTO orders VALUES (?)").bind(cents).execute(conn).await?;
///     Ok(Reply::new(201).json(&row.last_insert_rowid())?)
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), BoxError> {
/// # let pool = SqlitePool::connect("sqlite::memory:").await?;
/// # handstamp::migrate(&pool).await?;
/// # sqlx::query("CREATE TABLE orders (cents INTEGER)").execute(&pool).await?;
/// let request = Request::new(Scope::new("customer-7"), "POST", "/orders").header("Idempotency-Key", "a1").body("1250");
/// for _ in 0..2 {
///     assert_eq!(respond::<order>(&pool, request.clone()).await.body, b"1");
/// }
/// # Ok(()) }
/// ```
///
/// A failure becomes a reply too, and is logged. Dropping this future cancels a request that has not started, and
/// lets any other finish. With axum, use `endpoint`.
/// [`docs::requests`](crate::docs::requests) lists the statuses and limits.
pub async fn respond<H: RequestHandler>(pool: &Pool<DatabaseOf<H>>, request: Request) -> Reply
where
    (): Provides<NeedsOf<H>>,
{
    respond_with_state::<H>(pool, &(), request).await
}

/// As [`respond`], for handlers that take `State`.
pub async fn respond_with_state<H: RequestHandler>(
    pool: &Pool<DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    request: Request,
) -> Reply {
    Responder::new::<H>(pool, state).respond(request).await
}
