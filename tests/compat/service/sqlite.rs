//! The service on SQLite.

use sqlx::Sqlite;

use self::apply_recording as apply_other;

crate::handlers::shared_handlers!(Sqlite);

fn subscribe(worker: WorkerBuilder<Sqlite, ()>, topic: &str) -> WorkerBuilder<Sqlite, ()> {
    worker.consumers(handstamp::consumers![orders => topic, reports => topic, ledger => topic])
}
