//! The consumer registry. It rejects deploys that would make processed messages look new.

mod bookmarks;
pub mod import;
pub mod key_history;
pub mod merge;
pub mod old_table;
pub mod pauses;
pub mod pending;
pub mod progress;
pub mod pruning;
pub mod queues;
pub mod readers;
pub(crate) mod record_types;
mod registration;
pub mod renames;
pub mod start_over;
pub mod switches;
pub(crate) mod webhooks;

use serde_json::json;
use sqlx::Pool;

pub(crate) use self::registration::RegistrationStatus;
use self::registration::next_id;
pub use self::registration::{Registration, in_shell, shared_group};
use crate::calls;
use crate::db::consumer::{HEARTBEAT_TIMEOUT, all, find};
use crate::db::{Consumer, ConsumerId, Dialect, Syntax, Timed as _, acquire, audit, sql, within};
use crate::failure::{Failure, FailureKind};
use crate::keys::layout;
use crate::server::ServerStore;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore, setup_failed};

/// An operator's change to a consumer.
#[derive(Clone, Copy, Debug)]
pub enum Edit<'a> {
    /// Replaces the key definition.
    KeyDefinition(&'a str),
    /// Renames the consumer.
    Name(&'a str),
    /// Clears the handler, group and topics.
    Owner,
}

/// Registers a consumer if necessary and returns its id.
///
/// # Errors
/// `Configuration` if the registration would make applied messages look new, take another consumer's name, or need
/// daily tables on SQLite or Citus; `Environment` or `CommitUnknown`.
pub async fn register<DB: ServerStore>(
    pool: &Pool<DB>,
    registration: &Registration<'_>,
) -> Result<ConsumerId, Failure> {
    check_layout::<DB>(registration)?;
    if layout::split(registration.key_definition).1 == layout::InboxLayout::ByDay {
        DB::examine_for_days(pool).await?;
    }
    if let RegistrationStatus::Known(id) = registration.evaluate(&list(pool).await?)? {
        return Ok(id);
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let id = write::<DB>(transaction.connection(), registration).await?;
    transaction.commit().await.map(|()| id)
}

/// Checks a registration without storing it. Returns the consumer's id if it is registered.
///
/// # Errors
/// As [`register`].
pub async fn check<DB: TransactionStore>(
    pool: &Pool<DB>,
    registration: &Registration<'_>,
) -> Result<Option<ConsumerId>, Failure> {
    Ok(match registration.evaluate(&list(pool).await?)? {
        RegistrationStatus::Known(id) | RegistrationStatus::Changed(id) => Some(id),
        RegistrationStatus::New => None,
    })
}

/// Registers a consumer and its retention window inside the application's transaction.
pub(crate) async fn register_joined<DB: TransactionStore>(
    connections: &Connections<DB>,
    registration: &Registration<'_>,
    window_seconds: Option<i64>,
) -> Result<(), Failure> {
    check_layout::<DB>(registration)?;
    let mut transaction =
        Transaction::begin_on(connections.link(None).await?, connections, connections.housekeeping()).await?;
    let connection = transaction.connection();
    let id = write::<DB>(connection, registration).await?;
    if window_seconds.is_some() {
        pruning::declare_window::<DB>(connection, id, window_seconds).await?;
    }
    transaction.commit().await
}

fn check_layout<DB: TransactionStore>(registration: &Registration<'_>) -> Result<(), Failure> {
    if layout::split(registration.key_definition).1 == layout::InboxLayout::ByDay && !DB::BY_DAY {
        let name = registration.name;
        let text =
            format!("consumer `{name}` sets `inbox = by_day`, which needs PostgreSQL: remove the option");
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    Ok(())
}

async fn write<DB: TransactionStore>(
    connection: &mut DB::Connection,
    registration: &Registration<'_>,
) -> Result<ConsumerId, Failure> {
    let step = "registering the consumer";
    lock_consumers::<DB>(connection).timed::<DB>(step).await?;
    let consumers = all::<DB>(connection).timed::<DB>(step).await?;
    match registration.evaluate(&consumers)? {
        RegistrationStatus::Known(id) => Ok(id),
        RegistrationStatus::Changed(id) => {
            // A registration without a group or topics keeps the stored ones.
            sql(r#"
                UPDATE handstamp.consumers
                SET former_handler = CASE WHEN handler = $2 THEN former_handler ELSE handler END,
                    handler = $2, "group" = COALESCE($3, "group"), is_renamed = is_renamed AND $3 IS NULL,
                    topics = CASE WHEN $4::text[] = {empty} THEN topics ELSE $4 END, updated_at = {now}
                WHERE id = $1"#)
            .bind(id.0)
            .bind(registration.handler)
            .bind(registration.group)
            .bind_list(registration.topics)
            .execute(connection)
            .timed::<DB>(step)
            .await
            .map(|_| id)
        }
        RegistrationStatus::New => {
            let id = next_id(&consumers)?;
            sql(r#"
                INSERT INTO handstamp.consumers (id, name, key_definition, handler, "group", topics)
                VALUES ($1, $2, $3, $4, $5, $6)"#)
            .bind(id.0)
            .bind(registration.name)
            .bind(registration.key_definition)
            .bind(registration.handler)
            .bind(registration.group)
            .bind_list(registration.topics)
            .execute(connection)
            .timed::<DB>(step)
            .await
            .map(|_| id)
        }
    }
}

/// Records the handler of a process without a worker, and returns the consumer's status before that.
///
/// It leaves a consumer that reads a broker to that worker's handler, or it would hide a second service with the same name.
/// It also waits for no lock, because it may run in the application's transaction.
pub(crate) async fn refresh<DB: TransactionStore>(
    connection: &mut DB::Connection,
    registration: &Registration<'_>,
) -> Result<RegistrationStatus, Failure> {
    const RECORD: &str = "
        UPDATE handstamp.consumers
        SET former_handler = CASE WHEN $3 THEN $2 ELSE handler END, handler = CASE WHEN $3 THEN handler ELSE $2 END,
            updated_at = {now}
        WHERE id IN (SELECT id FROM handstamp.consumers WHERE id = $1 {FOR NO KEY UPDATE SKIP LOCKED})";
    let consumers = within(DB::STATEMENT_TIMEOUT, all::<DB>(connection)).await;
    let consumers = consumers.map_err(|error| setup_failed("reading the consumers", error))?;
    let status = registration.evaluate(&consumers)?;
    let Some(known) = consumers.iter().find(|known| status == RegistrationStatus::Changed(known.id)) else {
        return Ok(status);
    };
    if known.has_had(registration.handler) {
        return Ok(RegistrationStatus::Known(known.id));
    }
    let reads_broker =
        !known.topics.is_empty() || !queues::read::<DB>(connection, known.id).await?.is_empty();
    let record = sql(RECORD)
        .bind(known.id.0)
        .bind(registration.handler)
        .bind(reads_broker && !known.handler.is_empty());
    record.execute(connection).timed::<DB>("registering the consumer").await.map(|_| status)
}

/// Returns all consumers, ordered by name.
pub async fn list<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<Consumer>, Failure> {
    all::<DB>(&mut *acquire(pool).await?).timed::<DB>("reading the consumers").await
}

/// Accepts a consumer's new key definition. Messages applied under the old one count as new if redelivered.
///
/// # Errors
/// `Configuration` if the consumer does not exist or has external calls with unknown outcomes; `Environment` or
/// `CommitUnknown`.
pub async fn accept_key<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    definition: &str,
) -> Result<(), Failure> {
    edit(pool, name, Edit::KeyDefinition(definition)).await
}

/// Clears a consumer's owner. The next handler to register under the name inherits its inbox.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn release<DB: TransactionStore>(pool: &Pool<DB>, name: &str) -> Result<(), Failure> {
    edit(pool, name, Edit::Owner).await
}

/// Renames a consumer, keeping its inbox and progress.
///
/// # Errors
/// `Configuration` if the consumer does not exist, the new name is taken, or it has external calls with unknown
/// outcomes; `Environment` or `CommitUnknown`.
pub async fn rename<DB: TransactionStore>(pool: &Pool<DB>, old: &str, new: &str) -> Result<(), Failure> {
    if list(pool).await?.iter().any(|consumer| consumer.name == new) {
        let text = format!(
            "consumer `{new}` already exists; choose another name or, if it is this job handler under a new name, run \
             `handstamp consumers merge {} {}`",
            in_shell(old),
            in_shell(new)
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    edit(pool, old, Edit::Name(new)).await
}

async fn edit<DB: TransactionStore>(pool: &Pool<DB>, name: &str, change: Edit<'_>) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let consumer = find::<DB>(connection, name).await?;
    apply_edit::<DB>(connection, consumer.id, change).await?;
    // Starting a call locks the consumer's row, so no call can start after the update above.
    let open = calls::has_open_calls::<DB>(connection, consumer.id).await?;
    if open && !matches!(change, Edit::Owner) {
        let text = format!(
            "`{name}` has external calls with unknown outcomes. This change alters their idempotency keys, \
             so they could be repeated. Stop its workers and retry. If `handstamp stats {name}` still \
             lists calls, replay or drop their dead letters, or run the old version until they finish"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    match change {
        Edit::KeyDefinition(definition) if definition != consumer.key_definition => {
            let details = json!({ "from": consumer.key_definition, "to": definition });
            audit::record::<DB>(connection, "consumers accept-key", Some(name), &details).await?;
        }
        Edit::Name(new) => {
            calls::rename_calls::<DB>(connection, consumer.id, new).await?;
            audit::record::<DB>(connection, "consumers rename", Some(new), &json!({ "from": name })).await?;
        }
        Edit::Owner => forget_stopped_workers::<DB>(connection, consumer.id).await?,
        Edit::KeyDefinition(_) => {}
    }
    transaction.commit().await
}

/// Keeps a next owner that needs no worker from looking stopped. A silent worker that reads a queue may return, and needs
/// its heartbeat to detect lost commits.
async fn forget_stopped_workers<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: ConsumerId,
) -> Result<(), Failure> {
    sql(r#"
        DELETE FROM handstamp.heartbeats
        WHERE consumer = $1
          AND (status LIKE '%"exited":true%' OR seen_at < {unix_now} - $2 AND status NOT LIKE '%"sequence":%')"#)
    .bind(id.0)
    .bind(HEARTBEAT_TIMEOUT)
    .execute(connection)
    .timed::<DB>("deleting heartbeats")
    .await
    .map(drop)
}

pub(super) async fn apply_edit<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: ConsumerId,
    edit: Edit<'_>,
) -> Result<(), Failure> {
    let update = match edit {
        Edit::KeyDefinition(definition) => sql("
            UPDATE handstamp.consumers SET key_definition = $2, updated_at = {now} WHERE id = $1")
        .bind(id.0)
        .bind(definition),
        Edit::Name(name) => sql(
            "UPDATE handstamp.consumers SET name = $2, is_renamed = true, updated_at = {now} WHERE id = $1",
        )
        .bind(id.0)
        .bind(name),
        Edit::Owner => sql(r#"
            UPDATE handstamp.consumers
            SET handler = '', "group" = NULL, topics = {empty}, updated_at = {now} WHERE id = $1"#)
        .bind(id.0),
    };
    update.execute(connection).timed::<DB>("changing the consumer").await.map(drop)
}

/// Looks up a consumer by name.
///
/// # Errors
/// `Configuration`, listing the registered names, if it does not exist; `Environment`.
pub async fn get<DB: TransactionStore>(pool: &Pool<DB>, name: &str) -> Result<Consumer, Failure> {
    find::<DB>(&mut *acquire(pool).await?, name).await
}

/// Blocks other registrations until this transaction ends. SQLite's write lock already does.
async fn lock_consumers<DB: Dialect>(connection: &mut DB::Connection) -> sqlx::Result<()> {
    match DB::SYNTAX {
        Syntax::Postgres => sql("LOCK TABLE handstamp.consumers IN SHARE ROW EXCLUSIVE MODE")
            .execute(connection)
            .await
            .map(drop),
        Syntax::Sqlite => Ok(()),
    }
}
