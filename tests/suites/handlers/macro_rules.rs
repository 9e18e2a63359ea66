//! Handlers written by `macro_rules!`, whose arguments arrive in invisible groups.

use handstamp::__private::KeySource;
use handstamp::{Handler, Json, idempotent};
use sqlx::PgConnection;

macro_rules! handler {
    ($vis:vis $name:ident, $consumer:literal, $header:expr, $ty:ty, $conn:ty, $attempts:expr, $start:ident) => {
        #[idempotent(consumer = $consumer, key = header($header), attempts = $attempts, retry_for = off, breaker = off, start_at = $start)]
        $vis async fn $name(_: Json<$ty>, _: $conn) -> sqlx::Result<()> {
            Ok(())
        }
    };
}

handler!(pub wallet, "wallet-credits", "event_id", u32, &mut PgConnection, 3, latest);
handler!(audit, "audit", "id", Vec<u32>, &mut PgConnection, 1, earliest);

macro_rules! with_attribute {
    ($function:item) => {
        #[idempotent(consumer = "whole", key = message_key)]
        $function
    };
}

with_attribute! {
    /// Passed on as a whole.
    async fn whole(_: &mut PgConnection) -> sqlx::Result<()> {
        Ok(())
    }
}

#[test]
fn c35_handlers_can_be_written_by_macros() {
    assert_eq!(<wallet as Handler>::CONSUMER, "wallet-credits");
    std::assert_matches!(<wallet as Handler>::KEY, KeySource::Header("event_id"));
    assert_eq!(<audit as Handler>::CONSUMER, "audit");
    assert_eq!(<whole as Handler>::CONSUMER, "whole");
}
