use super::{Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::{Failure, FailureKind};

/// A consumer's id in the inbox tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerId(pub i16);

/// A registered consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    pub id: ConsumerId,
    /// Its name: the scope of deduplication.
    pub name: String,
    /// The definition of how keys are read from its messages.
    pub key_definition: String,
    /// The path of its handler.
    pub handler: String,
    /// The other path that it has run under most recently, or empty. A deploy runs two versions at once.
    pub former_handler: String,
    /// Its Kafka group.
    pub group: Option<String>,
    /// Whether it has not registered a group since an operator renamed it.
    pub is_renamed: bool,
    /// The topics it reads; empty for other sources.
    pub topics: Vec<String>,
}

impl Consumer {
    /// Returns whether this is one of the handlers that it has run under since it was last released.
    #[must_use]
    pub fn has_had(&self, handler: &str) -> bool {
        !self.handler.is_empty() && (self.handler == handler || self.former_handler == handler)
    }

    /// Returns whether its key is `idempotency_key`. No worker runs such a consumer.
    #[must_use]
    pub fn answers_requests(&self) -> bool {
        self.key_definition.starts_with(r#"(header(":caller"),"#)
    }
}

impl FromRow for Consumer {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            id: ConsumerId(row.get("id")?),
            name: row.get("name")?,
            key_definition: row.get("key_definition")?,
            handler: row.get("handler")?,
            former_handler: row.get("former_handler")?,
            group: row.get("group")?,
            is_renamed: row.get("is_renamed")?,
            topics: row.list("topics")?,
        })
    }
}

pub(crate) async fn all<DB: Dialect>(connection: &mut DB::Connection) -> sqlx::Result<Vec<Consumer>> {
    sql(r#"
        SELECT id, name, key_definition, handler, former_handler, "group", is_renamed, topics
        FROM handstamp.consumers ORDER BY name"#)
    .fetch_all(connection)
    .await
}

pub async fn find<DB: Dialect>(connection: &mut DB::Connection, name: &str) -> Result<Consumer, Failure> {
    named(all::<DB>(connection).timed::<DB>("reading the consumers").await?, name)
}

pub(super) fn named(consumers: Vec<Consumer>, name: &str) -> Result<Consumer, Failure> {
    let names: Vec<_> = consumers.iter().map(|consumer| consumer.name.clone()).collect();
    consumers.into_iter().find(|consumer| consumer.name == name).ok_or_else(|| unknown(name, &names))
}

pub(crate) fn unknown(name: &str, names: &[String]) -> Failure {
    let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    Failure::new(
        FailureKind::Configuration,
        format!("there is no consumer `{name}`; registered consumers: {known}"),
    )
}

/// The age in seconds at which a worker's last heartbeat no longer counts as a sign of life.
pub const HEARTBEAT_TIMEOUT: i64 = 30;

/// Whether a worker of a consumer has reported within some seconds, and has not exited. JSON escapes the quotes in a text,
/// so only the fields of `WorkerStatus` match. The routine `lacks_worker` has a copy.
pub(crate) const HAS_WORKER: (&str, &str) = (
    "has_worker id, seconds",
    r#"EXISTS (SELECT 1 FROM handstamp.heartbeats WHERE consumer = {id} AND seen_at > {unix_now} - {seconds}
                 AND status NOT LIKE '%"direct":true%' AND status NOT LIKE '%"exited":true%')"#,
);
