use handstamp_macros::idempotent;
struct PgConnection;

macro_rules! handler {
    ($name:ident, $consumer:literal, $header:expr) => {
        #[idempotent(consumer = $consumer, key = header($header))]
        async fn $name(_: &mut PgConnection) -> Result<(), ()> {
            Ok(())
        }
    };
}

handler!(credit, 5, "event_id");
handler!(debit, "debits", concat!("event", "_id"));

fn main() {}
