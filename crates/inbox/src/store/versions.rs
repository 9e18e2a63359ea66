//! The last applied version of each entity, for handlers with `newer` or `sequence`.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::Database;

use super::Store;
use super::consumers::ConsumerId;
use super::transaction::within;
use crate::failure::Failure;
use handstamp_flow::{OnGap, Versions};

/// The last version of each entity that a transaction applies.
pub(crate) type Reached = BTreeMap<Vec<u8>, i64>;

/// A dead letter whose message has a place in the sequence of its entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InSequence {
    /// The dead letter's id.
    pub letter: i64,
    /// The message's entity.
    pub entity: Vec<u8>,
    /// Its version.
    pub version: i64,
    /// The dead letter's state.
    pub state: LetterState,
}

/// The state of a dead letter in a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LetterState {
    /// It arrived early and is replayed once the earlier versions are applied.
    Early,
    /// It failed and blocks the sequence until an operator resolves it.
    Failed,
    /// It was dropped, so the sequence skips it.
    Dropped,
}

#[cfg(any(feature = "postgres", feature = "sqlite"))]
impl LetterState {
    pub(super) fn of(dropped: bool, early: bool) -> Self {
        match (dropped, early) {
            (true, _) => Self::Dropped,
            (false, true) => Self::Early,
            (false, false) => Self::Failed,
        }
    }
}

/// How many versions of an entity one query reads ahead, to skip dropped ones and find the next.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) const AHEAD: i64 = 100;

/// The maximum number of early events per consumer. More suggests that a missing version will never arrive.
const WAITING: u32 = 10_000;

/// Returns whether the consumer has more early events than the limit.
pub(crate) async fn is_crowded<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    let early = within(DB::STATEMENT_TIMEOUT, DB::early_letters(connection, consumer, WAITING + 1))
        .await
        .map_err(|error| Failure::environment("counting events that wait for earlier versions", error))?;
    Ok(early > i64::from(WAITING))
}

/// Writes the versions that entities have reached. For a sequence, also skips dropped versions and schedules the
/// buffered event that is next.
pub async fn raise<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    versions: Versions,
    mut reached: Reached,
) -> Result<(), Failure> {
    let failed = |error| Failure::environment("writing versions", error);
    if reached.is_empty() {
        return Ok(());
    }
    if let Versions::Sequence { gaps, .. } = versions {
        let due = loop {
            let before: Vec<_> = reached.iter().map(|(entity, version)| (entity.clone(), *version)).collect();
            let letters = DB::letters_in_sequence(connection, consumer, &before);
            let letters = within(DB::STATEMENT_TIMEOUT, letters).await.map_err(failed)?;
            let due = go_on(&mut reached, &letters);
            // Repeat until nothing advances, because one query reads only the start of a long run of dropped versions.
            if before.iter().all(|(entity, version)| reached.get(entity) == Some(version)) {
                break due;
            }
        };
        if gaps == OnGap::Buffer && !due.is_empty() {
            within(DB::STATEMENT_TIMEOUT, DB::request_replays(connection, &due)).await.map_err(failed)?;
        }
    }
    let reached: Vec<_> = reached.iter().map(|(entity, version)| (entity.as_slice(), *version)).collect();
    within(DB::STATEMENT_TIMEOUT, DB::raise_versions(connection, consumer, &reached)).await.map_err(failed)
}

/// Advances `reached` past dropped versions and returns the dead letters that are then due. `letters` must be sorted by
/// version.
fn go_on(reached: &mut Reached, letters: &[InSequence]) -> Vec<i64> {
    let open = letters.iter().filter(|letter| letter.state != LetterState::Dropped);
    let open: BTreeSet<_> = open.map(|letter| (&letter.entity, letter.version)).collect();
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

/// Advances a sequence past a dropped dead letter, if its version was next.
pub async fn pass_over<DB: Store>(connection: &mut DB::Connection, letter: i64) -> Result<(), Failure> {
    let failed = |error| Failure::environment("skipping a dead letter's version", error);
    let place =
        within(DB::STATEMENT_TIMEOUT, DB::place_in_sequence(connection, letter)).await.map_err(failed)?;
    let Some((consumer, entity)) = place else { return Ok(()) };
    // The entity's row has existed since the message was parked.
    let Some(last) = hold::<DB>(connection, consumer, &entity, None).await? else { return Ok(()) };
    let versions = Versions::Sequence { first: 0, gaps: OnGap::Buffer };
    raise::<DB>(connection, consumer, versions, Reached::from([(entity, last)])).await
}

/// Locks an entity until the transaction ends and returns its version. A new entity begins at `start`.
pub(super) async fn hold<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    entity: &[u8],
    start: Option<i64>,
) -> Result<Option<i64>, Failure> {
    let held = within(DB::STATEMENT_TIMEOUT, DB::hold_versions(connection, consumer, &[entity], start)).await;
    Ok(held.map_err(|error| Failure::environment("reading versions", error))?.pop().flatten())
}

/// The SQL for entity versions.
pub trait VersionStore: Database {
    /// Returns the id and version of an entity's first open dead letter with a version in `after + 1..=last`.
    fn first_open_between(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        entity: &[u8],
        after: i64,
        last: i64,
    ) -> impl Future<Output = sqlx::Result<Option<(i64, i64)>>> + Send;

    /// Counts a consumer's open `early` dead letters, up to `limit`. Returns 0 while any of its dead letters is
    /// scheduled or running, because others may follow that one.
    fn early_letters(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        limit: u32,
    ) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Locks entities until the transaction ends and returns their versions in argument order. New entities begin at
    /// `start`.
    fn hold_versions(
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

    /// Returns the open and dropped dead letters for these entities' next versions, ordered by version.
    fn letters_in_sequence(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> impl Future<Output = sqlx::Result<Vec<InSequence>>> + Send;

    /// Returns a dead letter's consumer and entity, or `None` if it is not in a sequence.
    fn place_in_sequence(
        connection: &mut Self::Connection,
        letter: i64,
    ) -> impl Future<Output = sqlx::Result<Option<(ConsumerId, Vec<u8>)>>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter(letter: i64, version: i64, state: LetterState) -> InSequence {
        InSequence { letter, entity: vec![1], version, state }
    }

    #[test]
    fn a_sequence_goes_on_with_what_is_next_and_without_what_was_dropped() {
        use LetterState::{Dropped, Early, Failed};
        let after = |letters: &[InSequence]| {
            let mut reached = Reached::from([(vec![1], 2)]);
            let due = go_on(&mut reached, letters);
            (reached[&vec![1]], due)
        };
        assert_eq!(after(&[letter(7, 3, Early), letter(8, 4, Early)]), (2, vec![7]));
        assert_eq!(after(&[letter(7, 4, Early)]), (2, vec![]));
        assert_eq!(after(&[letter(7, 3, Dropped), letter(8, 4, Dropped), letter(9, 5, Early)]), (4, vec![9]));
        assert_eq!(after(&[letter(7, 3, Failed), letter(8, 4, Early)]), (2, vec![]));
        assert_eq!(after(&[InSequence { entity: vec![2], ..letter(7, 3, Early) }]), (2, vec![]));
    }
}
