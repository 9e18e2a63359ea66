//! The consumer registry. It rejects deploys that would make processed messages look new.

use sqlx::{Database, Pool};

pub use super::consumer::{Consumer, ConsumerId};
pub use super::registration::{Registration, in_shell};
use super::registration::{RegistrationStatus, next_id};
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Connections, Store, layout};
use crate::failure::{Failure, FailureKind};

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
pub async fn register<DB: Store>(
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

/// Registers a consumer and its retention window inside the application's transaction.
pub(crate) async fn register_joined<DB: Store>(
    connections: &Connections<DB>,
    registration: &Registration<'_>,
    window_seconds: Option<i64>,
) -> Result<(), Failure> {
    check_layout::<DB>(registration)?;
    let mut transaction =
        Transaction::begin_on(connections.link().await?, connections, connections.housekeeping()).await?;
    let connection = transaction.connection();
    let id = write::<DB>(connection, registration).await?;
    if window_seconds.is_some() {
        within(DB::STATEMENT_TIMEOUT, DB::declare_window(connection, id, window_seconds))
            .await
            .map_err(|error| Failure::environment("recording the retention window", error))?;
    }
    transaction.commit().await
}

fn check_layout<DB: Store>(registration: &Registration<'_>) -> Result<(), Failure> {
    if layout::split(registration.key_definition).1 == layout::InboxLayout::ByDay && !DB::BY_DAY {
        let name = registration.name;
        let text =
            format!("consumer `{name}` sets `inbox = by_day`, which needs PostgreSQL: remove the option");
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    Ok(())
}

async fn write<DB: Store>(
    connection: &mut DB::Connection,
    registration: &Registration<'_>,
) -> Result<ConsumerId, Failure> {
    let failed = |error| Failure::environment("registering the consumer", error);
    within(DB::STATEMENT_TIMEOUT, DB::lock_consumers(connection)).await.map_err(failed)?;
    let consumers = within(DB::STATEMENT_TIMEOUT, DB::consumers(connection)).await.map_err(failed)?;
    Ok(match registration.evaluate(&consumers)? {
        RegistrationStatus::Known(id) => id,
        RegistrationStatus::Changed(id) => {
            let update = DB::update_consumer(connection, id, registration);
            within(DB::STATEMENT_TIMEOUT, update).await.map_err(failed)?;
            id
        }
        RegistrationStatus::New => {
            let id = next_id(&consumers)?;
            let insert = DB::insert_consumer(connection, id, registration);
            within(DB::STATEMENT_TIMEOUT, insert).await.map_err(failed)?;
            id
        }
    })
}

/// Returns all consumers, ordered by name.
///
/// # Errors
/// `Environment`.
pub async fn list<DB: Store>(pool: &Pool<DB>) -> Result<Vec<Consumer>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::consumers(&mut connection))
        .await
        .map_err(|error| Failure::environment("reading the consumers", error))
}

/// Accepts a consumer's new key definition. Messages applied under the old one count as new if redelivered.
///
/// # Errors
/// `Configuration` if the consumer does not exist or has external calls with unknown outcomes; `Environment` or
/// `CommitUnknown`.
pub async fn accept_key<DB: Store>(pool: &Pool<DB>, name: &str, definition: &str) -> Result<(), Failure> {
    edit(pool, name, Edit::KeyDefinition(definition)).await
}

/// Clears a consumer's owner. The next handler to register under the name inherits its inbox.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn release<DB: Store>(pool: &Pool<DB>, name: &str) -> Result<(), Failure> {
    edit(pool, name, Edit::Owner).await
}

/// Renames a consumer, keeping its inbox and progress.
///
/// # Errors
/// `Configuration` if the consumer does not exist, the new name is taken, or it has external calls with unknown
/// outcomes; `Environment` or `CommitUnknown`.
pub async fn rename<DB: Store>(pool: &Pool<DB>, old: &str, new: &str) -> Result<(), Failure> {
    if list(pool).await?.iter().any(|consumer| consumer.name == new) {
        let text = format!("consumer `{new}` already exists; choose another name");
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    edit(pool, old, Edit::Name(new)).await
}

async fn edit<DB: Store>(pool: &Pool<DB>, name: &str, change: Edit<'_>) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let consumer = find::<DB>(connection, name).await?;
    within(DB::STATEMENT_TIMEOUT, DB::edit_consumer(connection, consumer.id, change))
        .await
        .map_err(|error| Failure::environment("changing the consumer", error))?;
    // Starting a call locks the consumer's row, so no call can start after the update above.
    let open = within(DB::STATEMENT_TIMEOUT, DB::has_open_calls(connection, consumer.id))
        .await
        .map_err(|error| Failure::environment("reading leases", error))?;
    if open && !matches!(change, Edit::Owner) {
        let text = format!(
            "`{name}` has external calls with unknown outcomes. This change alters their idempotency keys, \
             so they could be repeated. Stop its workers and retry. If `handstamp stats {name}` still \
             lists calls, replay or drop their dead letters, or run the old version until they finish"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    transaction.commit().await
}

pub async fn find<DB: Store>(connection: &mut DB::Connection, name: &str) -> Result<Consumer, Failure> {
    let consumers = within(DB::STATEMENT_TIMEOUT, DB::consumers(connection))
        .await
        .map_err(|error| Failure::environment("reading the consumers", error))?;
    named(consumers, name)
}

pub(super) fn named(consumers: Vec<Consumer>, name: &str) -> Result<Consumer, Failure> {
    let names: Vec<_> = consumers.iter().map(|consumer| consumer.name.clone()).collect();
    consumers.into_iter().find(|consumer| consumer.name == name).ok_or_else(|| {
        let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let text = format!("there is no consumer `{name}`; registered consumers: {known}");
        Failure::new(FailureKind::Configuration, text)
    })
}

/// Looks up a consumer by name.
///
/// # Errors
/// `Configuration`, listing the registered names, if it does not exist; `Environment`.
pub async fn get<DB: Store>(pool: &Pool<DB>, name: &str) -> Result<Consumer, Failure> {
    find::<DB>(&mut *acquire(pool).await?, name).await
}

/// The SQL for the consumer registry.
pub trait ConsumerStore: Database {
    /// Blocks other registrations until this transaction ends.
    fn lock_consumers(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns all consumers, ordered by name.
    fn consumers(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<Consumer>>> + Send;

    /// Inserts a consumer.
    fn insert_consumer(
        connection: &mut Self::Connection,
        id: ConsumerId,
        registration: &Registration<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Updates the handler, and the group and topics if the registration has any.
    fn update_consumer(
        connection: &mut Self::Connection,
        id: ConsumerId,
        registration: &Registration<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Finds a consumer by name and key definition, and locks it against changes until the transaction ends.
    fn hold_consumer(
        connection: &mut Self::Connection,
        name: &str,
        key_definition: &str,
    ) -> impl Future<Output = sqlx::Result<Option<ConsumerId>>> + Send;

    /// Returns the id of each paused consumer, and the reason.
    fn paused(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<(i16, String)>>> + Send;

    /// Pauses or resumes a consumer, and returns whether that changed its state.
    fn set_paused(
        connection: &mut Self::Connection,
        id: ConsumerId,
        reason: Option<&str>,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Applies an operator's change.
    fn edit_consumer(
        connection: &mut Self::Connection,
        id: ConsumerId,
        edit: Edit<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
