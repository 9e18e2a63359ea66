//! The last applied version of each entity, for handlers with `newer` or `sequence`.

#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;

use std::collections::{BTreeMap, BTreeSet};

use super::transitions;
use crate::compact::CollectTree as _;
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use handstamp_flow::{OnGap, Versions};

/// The statements about many entities.
pub trait VersionStore: TransactionStore {
    /// Locks entities until the transaction ends and returns their versions in argument order. New entities begin at
    /// `start`.
    fn lock_versions(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> impl Future<Output = sqlx::Result<Vec<Option<i64>>>> + Send;

    /// Writes the versions of locked entities.
    fn raise_versions(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the open and dropped rows for these entities' next versions, ordered by version.
    fn letters_in_sequence(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> impl Future<Output = sqlx::Result<Vec<InSequence>>> + Send;
}

/// The last version of each entity that a transaction applies.
pub(crate) type Reached = BTreeMap<Vec<u8>, i64>;

/// A row whose message has a place in the sequence of its entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InSequence {
    /// The row's id.
    pub letter: i64,
    pub entity: Vec<u8>,
    pub version: i64,
    pub state: LetterState,
}

/// The state of a row in a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LetterState {
    /// It arrived early and is replayed once the earlier versions are applied.
    Early,
    /// It failed and blocks the sequence until an operator resolves it.
    Failed,
    /// It was dropped, so the sequence skips it.
    Dropped,
}

impl FromRow for InSequence {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let state = match (row.at::<bool>(3)?, row.at::<bool>(4)?) {
            (true, _) => LetterState::Dropped,
            (false, true) => LetterState::Early,
            (false, false) => LetterState::Failed,
        };
        Ok(Self { letter: row.at(0)?, entity: row.at(1)?, version: row.at(2)?, state })
    }
}

/// How many versions of an entity one query reads ahead, to skip dropped ones and find the next.
pub(crate) const AHEAD: i64 = 100;

/// The maximum number of early events per consumer. More suggests that a missing version will never arrive.
const MAX_EARLY: u32 = 10_000;

/// Returns whether the consumer has more early events than the limit.
pub(crate) async fn is_crowded<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    // While any row is scheduled or running, the count is 0, because others may follow that one.
    let early: i64 = sql("
        SELECT count(*) FROM (SELECT 1 FROM handstamp.dead_letters
        WHERE consumer = $1 AND reason = 'early' AND closed_at IS NULL
          AND (SELECT id FROM handstamp.dead_letters
               WHERE consumer BETWEEN $1 AND $1 AND replay_at IS NOT NULL AND closed_at IS NULL
               ORDER BY consumer, id LIMIT 1) IS NULL
        LIMIT $2) AS early")
    .persistent(false)
    .bind(consumer.0)
    .bind(i64::from(MAX_EARLY + 1))
    .fetch_one(connection)
    .timed::<DB>("counting events that wait for earlier versions")
    .await?;
    Ok(early > i64::from(MAX_EARLY))
}

/// Writes the versions that entities have reached. For a sequence, also skips dropped versions and schedules the
/// buffered event that is next.
pub async fn raise<DB: VersionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    versions: Versions,
    mut reached: Reached,
) -> Result<(), Failure> {
    if reached.is_empty() {
        return Ok(());
    }
    if let Versions::Sequence { gaps, .. } = versions {
        let due = loop {
            let before: Vec<_> = reached.iter().map(|(entity, version)| (entity.clone(), *version)).collect();
            let letters = DB::letters_in_sequence(connection, consumer, &before)
                .timed::<DB>("writing versions")
                .await?;
            let due = advance(&mut reached, &letters);
            // Repeat until nothing advances, because one query reads only the start of a long run of dropped versions.
            if before.iter().all(|(entity, version)| reached.get(entity) == Some(version)) {
                break due;
            }
        };
        if gaps == OnGap::Buffer && !due.is_empty() {
            transitions::schedule_now::<DB>(connection, &due).await?;
        }
    }
    let reached: Vec<_> = reached.iter().map(|(entity, version)| (entity.as_slice(), *version)).collect();
    DB::raise_versions(connection, consumer, &reached).timed::<DB>("writing versions").await
}

/// Advances `reached` past dropped versions and returns the rows that are then due. `letters` must be sorted by
/// version.
fn advance(reached: &mut Reached, letters: &[InSequence]) -> Vec<i64> {
    let open = letters.iter().filter(|letter| letter.state != LetterState::Dropped);
    let open: BTreeSet<_> = open.map(|letter| (&letter.entity, letter.version)).collect_set();
    let mut due = Vec::new();
    for letter in letters {
        let Some(last) = reached.get_mut(&letter.entity) else { continue };
        if letter.version != last.saturating_add(1) {
            continue;
        }
        match letter.state {
            // Dropping a spare copy does not skip the version.
            LetterState::Dropped if !open.contains(&(&letter.entity, letter.version)) => {
                *last = letter.version;
            }
            LetterState::Early => due.push(letter.letter),
            LetterState::Dropped | LetterState::Failed => {}
        }
    }
    due
}

/// Advances sequences past dropped rows whose versions were next.
pub async fn skip_dropped<DB: VersionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<(), Failure> {
    let entities: Vec<(i16, Vec<u8>)> = sql("
        SELECT consumer, entity FROM handstamp.dead_letters
        WHERE id {in $1} AND (entity IS NOT NULL) IS TRUE ORDER BY id")
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>("skipping a dead letter's version")
    .await?;
    for (consumer, entity) in entities {
        let (consumer, versions) =
            (ConsumerId(consumer), Versions::Sequence { first: 0, gaps: OnGap::Buffer });
        // The entity's row has existed since the message was parked.
        if let Some(last) = hold::<DB>(connection, consumer, &entity, None).await? {
            raise::<DB>(connection, consumer, versions, Reached::from([(entity, last)])).await?;
        }
    }
    Ok(())
}

/// Locks an entity until the transaction ends and returns its version. A new entity begins at `start`.
pub(crate) async fn hold<DB: VersionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    entity: &[u8],
    start: Option<i64>,
) -> Result<Option<i64>, Failure> {
    let mut held =
        DB::lock_versions(connection, consumer, &[entity], start).timed::<DB>("reading versions").await?;
    Ok(held.pop().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter(letter: i64, version: i64, state: LetterState) -> InSequence {
        InSequence { letter, entity: vec![1], version, state }
    }

    #[test]
    fn sequence_advances_past_dropped_versions() {
        use LetterState::{Dropped, Early, Failed};
        let after = |letters: &[InSequence]| {
            let mut reached = Reached::from([(vec![1], 2)]);
            let due = advance(&mut reached, letters);
            (reached[&vec![1]], due)
        };
        assert_eq!(after(&[letter(7, 3, Early), letter(8, 4, Early)]), (2, vec![7]));
        assert_eq!(after(&[letter(7, 4, Early)]), (2, vec![]));
        assert_eq!(after(&[letter(7, 3, Dropped), letter(8, 4, Dropped), letter(9, 5, Early)]), (4, vec![9]));
        assert_eq!(after(&[letter(7, 3, Failed), letter(8, 4, Early)]), (2, vec![]));
        assert_eq!(after(&[InSequence { entity: vec![2], ..letter(7, 3, Early) }]), (2, vec![]));
    }
}
