//! Refuses a new consumer that may be a known one whose function was renamed too.
//!
//! Nothing in such a program refers to the old name. The only sign is that a consumer of the same topic or queue is
//! missing from the worker. Its heartbeats prove nothing, because it still runs during a rolling deploy.

use serde_json::json;
use sqlx::Pool;

use super::{Registration, in_shell};
use crate::db::{Consumer, Timed as _, acquire, audit, consumer, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// The audit entry that records an admission.
const ADMIT: &str = "consumers admit";

/// The audit entry that records that a worker has named a consumer in `deployed_elsewhere`.
const ELSEWHERE: &str = "deployed elsewhere";

/// The registered consumers, and what they read.
#[derive(Debug)]
pub struct Readers {
    consumers: Vec<Consumer>,
    /// Each consumer's id with a queue's name.
    queues: Vec<(i16, String)>,
    admitted: Vec<String>,
    /// Each consumer that a worker has named in `deployed_elsewhere`, with one of that worker's own.
    beside: Vec<(String, String)>,
}

impl Readers {
    pub async fn read<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Self, Failure> {
        let (connection, step) = (&mut *acquire(pool).await?, "reading the consumers");
        let queues = sql("SELECT consumer, source FROM handstamp.queues");
        let admitted = sql("SELECT consumer FROM handstamp.audit WHERE action = $1").bind(ADMIT);
        let beside = sql(
            "SELECT consumer, CAST(details AS jsonb) ->> 'beside' FROM handstamp.audit WHERE action = $1",
        )
        .sqlite("SELECT consumer, details ->> 'beside' FROM handstamp.audit WHERE action = $1");
        Ok(Self {
            beside: beside.bind(ELSEWHERE).fetch_all(connection).timed::<DB>(step).await?,
            consumers: consumer::all::<DB>(connection).timed::<DB>(step).await?,
            queues: queues.fetch_all(connection).timed::<DB>(step).await?,
            admitted: admitted.fetch_all(connection).timed::<DB>(step).await?,
        })
    }

    /// Checks a consumer that `reads` some topics or queues. The consumers in `present` are known to keep their names.
    ///
    /// # Errors
    /// `Configuration` if it has never read a broker, and may be another consumer under a new name.
    pub fn check(
        &self,
        registration: &Registration<'_>,
        present: &[&str],
        reads: impl Fn(&str) -> bool,
    ) -> Result<(), Failure> {
        let name = registration.name;
        // A webhook or `apply` in another process can register the new name before any worker does.
        let known = self.consumers.iter().find(|known| known.name == name);
        if self.is_established(name) {
            return Ok(());
        }
        // If the function has kept its name, the registry knows more.
        registration.evaluate(&self.consumers)?;
        let missing = self.consumers.iter().filter(|other| {
            !other.handler.is_empty()
                && !present.contains(&&*other.name)
                && !self.is_beside(name, &other.name)
        });
        let suspects: Vec<_> = missing
            .filter_map(|other| Some((&*other.name, self.sources(other).find(|source| reads(source))?)))
            .collect();
        if suspects.is_empty() || self.admitted.iter().any(|admitted| admitted == name) {
            return Ok(());
        }
        Err(Failure::new(FailureKind::Configuration, refusal(name, known.is_none(), &suspects)))
    }

    /// Records that the consumers `elsewhere` are none of a worker's `own` under a new name, so that they can start later.
    pub async fn record_elsewhere<DB: TransactionStore>(
        &self,
        pool: &Pool<DB>,
        own: &[&str],
        elsewhere: &[String],
    ) -> Result<(), Failure> {
        for name in elsewhere.iter().filter(|name| !self.is_established(name)) {
            for own in own.iter().filter(|own| !self.is_beside(name, own)) {
                let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
                audit::record::<DB>(
                    transaction.connection(),
                    ELSEWHERE,
                    Some(name),
                    &json!({ "beside": own }),
                )
                .await?;
                transaction.commit().await?;
            }
        }
        Ok(())
    }

    fn is_beside(&self, name: &str, other: &str) -> bool {
        self.beside.iter().any(|pair| pair.0 == name && pair.1 == other)
    }

    fn is_established(&self, name: &str) -> bool {
        self.consumers.iter().find(|known| known.name == name).is_some_and(|known| {
            known.handler.is_empty() || known.group.is_some() || self.sources(known).next().is_some()
        })
    }

    fn sources<'a>(&'a self, consumer: &'a Consumer) -> impl Iterator<Item = &'a str> {
        let queues = self.queues.iter().filter(|(id, _)| *id == consumer.id.0).map(|(_, source)| source);
        consumer.topics.iter().chain(queues).map(String::as_str)
    }
}

/// `suspects` has each missing consumer with a source that it shares. Only a name that `is_free` can be given to one.
fn refusal(name: &str, is_free: bool, suspects: &[(&str, &str)]) -> String {
    let list = |separator: &str, describe: &dyn Fn(&str, &str) -> String| {
        suspects.iter().map(|(old, source)| describe(old, source)).collect::<Vec<_>>().join(separator)
    };
    let (word, missing) =
        (in_shell(name), list(" and ", &|old, source| format!("`{old}`, which reads {source}")));
    let commands = list(" or ", &|old, _| format!("`handstamp consumers rename {} {word}`", in_shell(old)));
    let remedy = if is_free { format!("run {commands}") } else { "restore its old name".to_owned() };
    format!(
        "consumer `{name}` is new, and this worker lacks {missing}. If it was renamed, it would apply every message \
         again: {remedy}. If it is really new, run `handstamp consumers admit {word}`, or name the consumers of other \
         deployments in the worker: `.deployed_elsewhere([{}])`. For a retired consumer, run {}",
        list(", ", &|old, _| format!("{old:?}")),
        list(" or ", &|old, _| format!("`handstamp consumers release {}`", in_shell(old)))
    )
}

/// Records that a consumer with this name is new, and not a renamed one.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn admit<DB: TransactionStore>(pool: &Pool<DB>, name: &str) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    audit::record::<DB>(transaction.connection(), ADMIT, Some(name), &json!({})).await?;
    transaction.commit().await
}
