//! Decides which dead letters a replay request schedules, and in which order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Selection;
use crate::db::{ConsumerId, Dialect, FromRow, Row};
use crate::failure::Reason;
use crate::waiting::key_set::KeySet;
use crate::waiting::order_keys;

/// Returns whether a dead letter's effects may already exist, so that a replay could apply or charge twice. An operator
/// must select such dead letters by id or reason.
fn may_be_done(reason: &str) -> bool {
    [Reason::Late, Reason::Unknown, Reason::TransactionEnded].map(Reason::as_str).contains(&reason)
}

/// Returns whether a replay leaves a dead letter alone unless it selects that by id or reason. A rejection is the handler's
/// final answer, such as a declined payment. A collision may be a second submission of such a job. A resend needs its id.
pub fn needs_request(reason: &str) -> bool {
    may_be_done(reason)
        || [Reason::Rejected, Reason::Resent, Reason::Collision].map(Reason::as_str).contains(&reason)
}

/// The properties of an open dead letter that determine when it can be replayed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct ReplayCandidate {
    /// The dead letter's id.
    pub id: i64,
    pub consumer: ConsumerId,
    /// The order key, if messages that share it wait for each other.
    pub order_key: Option<Vec<u8>>,
    /// Whether it gets that key only for its replay.
    pub takes_key: bool,
    /// Whether later messages with its message key may have run.
    pub is_overtaken: bool,
    /// Whether it was parked behind an earlier dead letter.
    pub is_blocked: bool,
    /// See [`needs_request`].
    pub needs_request: bool,
    /// Whether `on_dead` has submitted a job for it.
    pub has_failure_job: bool,
}

/// The dead letters that a replay request schedules or leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayPlan {
    /// The ids to replay, in order. Includes dead letters that were parked behind a requested one.
    pub letters: Vec<i64>,
    /// Requested dead letters that must wait, each paired with the earlier, unrequested one that blocks it.
    pub waiting: Vec<(i64, i64)>,
    /// Matching dead letters that were rejected, may have taken effect, or have a failure job. They need an explicit request.
    pub undecided: Vec<i64>,
    /// Those of `letters` that already have a failure job.
    pub followed: Vec<i64>,
    /// Those of `letters` that have not held their message key, so that later messages may have run.
    pub overtaken: Vec<i64>,
    /// Dead letters that exceed [`ReplayLimits::count`].
    pub over_limit: Vec<i64>,
    /// Whether more blocked messages may follow `letters` than one command lists.
    pub has_more: bool,
    /// Why the request would be refused as a whole. Only a preview sets this.
    pub refusal: Option<String>,
}

/// Bounds on one replay request.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayLimits {
    /// The most dead letters to replay. The oldest are chosen, which preserves key order.
    pub count: Option<usize>,
    /// How many dead letters become due per second.
    pub rate: Option<f64>,
    /// Whether the operator has confirmed the replay of jobs whose failure jobs have ended.
    pub despite_failure_job: bool,
}

impl ReplayLimits {
    /// Returns how long after the request the dead letter at `index` becomes due.
    #[must_use]
    pub fn delay(self, index: u32) -> Duration {
        let seconds = self.rate.map_or(0.0, |rate| f64::from(index) / rate);
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }
}

impl Selection {
    /// Returns whether the selection is explicit enough to count as the operator's decision to repeat an effect.
    pub(super) fn is_decided(&self) -> bool {
        !self.letters.is_empty() || self.reason.as_deref().is_some_and(may_be_done)
    }
}

impl ReplayPlan {
    /// Plans the replay of the dead letters in `requested`.
    ///
    /// `open` holds those and all other open dead letters with the same order keys. `decided` is whether the operator
    /// selected them by id.
    #[must_use]
    pub fn of(requested: &BTreeSet<i64>, open: &[ReplayCandidate], decided: bool) -> Self {
        let is_undecided = |letter: &&ReplayCandidate| {
            (letter.needs_request || letter.has_failure_job) && !decided && requested.contains(&letter.id)
        };
        let undecided: Vec<_> = open.iter().filter(is_undecided).map(|letter| letter.id).collect();
        let requested: BTreeSet<_> = requested.iter().copied().filter(|id| !undecided.contains(id)).collect();
        let mut orders: BTreeMap<_, Vec<&ReplayCandidate>> = BTreeMap::new();
        let mut plan = Self { undecided, ..Self::default() };
        for letter in open {
            match &letter.order_key {
                // It holds nothing unless it is replayed.
                Some(_) if letter.takes_key && !requested.contains(&letter.id) => {}
                Some(order_key) => orders.entry((letter.consumer, order_key)).or_default().push(letter),
                None if requested.contains(&letter.id) => plan.letters.push(letter.id),
                None => {}
            }
        }
        for letters in orders.values_mut() {
            letters.sort_by_key(|letter| letter.id);
            // A blocked dead letter follows its predecessor. One that failed on its own must be requested.
            let (mut is_replaying, mut left) = (false, None);
            for letter in letters {
                let is_requested = requested.contains(&letter.id);
                match left {
                    None if is_requested || (is_replaying && letter.is_blocked) => {
                        plan.letters.push(letter.id);
                        is_replaying = true;
                    }
                    None => left = Some(letter.id),
                    Some(first) if is_requested => plan.waiting.push((letter.id, first)),
                    Some(_) => {}
                }
            }
        }
        plan.letters.sort_unstable();
        let planned = |wanted: fn(&&ReplayCandidate) -> bool| {
            let ids = open.iter().filter(wanted).map(|letter| letter.id);
            ids.filter(|id| plan.letters.binary_search(id).is_ok()).collect()
        };
        (plan.followed, plan.overtaken) =
            (planned(|letter| letter.has_failure_job), planned(|letter| letter.is_overtaken));
        plan
    }

    /// Returns the dead letters to replay that have no failure job yet.
    pub(super) fn without_failure_job(&self) -> Vec<i64> {
        self.letters.iter().copied().filter(|id| !self.followed.contains(id)).collect()
    }

    /// Returns the planned dead letters that take their keys for the replay, and those keys. A replay that `is_slow` would
    /// hold each key until its turn, so there only a key with several dead letters is taken.
    pub(super) fn taking(&self, open: &[ReplayCandidate], is_slow: bool) -> (Vec<i64>, KeySet) {
        let mut letters = BTreeMap::<_, usize>::new();
        for letter in
            open.iter().filter(|letter| !letter.takes_key || self.letters.binary_search(&letter.id).is_ok())
        {
            *letters.entry((letter.consumer, &letter.order_key)).or_default() += 1;
        }
        let (mut ids, mut keys) = (Vec::new(), KeySet::default());
        for letter in
            open.iter().filter(|letter| letter.takes_key && self.letters.binary_search(&letter.id).is_ok())
        {
            let is_needed = !is_slow || letters[&(letter.consumer, &letter.order_key)] > 1;
            if let Some(order_key) = letter.order_key.as_ref().filter(|_| is_needed) {
                ids.push(letter.id);
                keys.insert(letter.consumer, order_key);
            }
        }
        (ids, keys)
    }

    /// Moves all but the first `count` dead letters to `over_limit`.
    pub fn limit(&mut self, count: Option<usize>) {
        if let Some(count) = count.filter(|count| *count < self.letters.len()) {
            self.over_limit = self.letters.split_off(count);
            self.overtaken.retain(|id| self.letters.binary_search(id).is_ok());
            self.followed.retain(|id| self.letters.binary_search(id).is_ok());
        }
    }
}

impl FromRow for ReplayCandidate {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let reason: String = row.get("reason")?;
        let (source, untaken): (String, Option<Vec<u8>>) = (row.get("source")?, row.get("untaken_key")?);
        let taken = order_keys::of_message(&source, untaken.as_deref(), None);
        Ok(Self {
            id: row.get("id")?,
            consumer: ConsumerId(row.get("consumer")?),
            order_key: row.get::<Option<_>>("order_key")?.or(taken.map(Vec::from)),
            takes_key: taken.is_some(),
            is_overtaken: row.get("is_overtaken")?,
            is_blocked: reason == Reason::Blocked.as_str(),
            needs_request: needs_request(&reason),
            has_failure_job: row.get::<Option<String>>("failure_job")?.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter(id: i64, order: Option<u8>, is_blocked: bool) -> ReplayCandidate {
        let order_key = order.map(|order| vec![order]);
        ReplayCandidate {
            id,
            consumer: ConsumerId(1),
            order_key,
            takes_key: false,
            is_overtaken: false,
            is_blocked,
            needs_request: false,
            has_failure_job: false,
        }
    }

    fn plan(requested: &[i64], open: &[ReplayCandidate]) -> (Vec<i64>, Vec<(i64, i64)>) {
        let plan = ReplayPlan::of(&requested.iter().copied().collect(), open, false);
        (plan.letters, plan.waiting)
    }

    #[test]
    fn unordered_dead_letters_replay_as_requested() {
        let open = [letter(3, None, false), letter(1, None, false)];
        assert_eq!(plan(&[3, 1], &open), (vec![1, 3], vec![]));
        assert_eq!(plan(&[3], &open), (vec![3], vec![]));
    }

    #[test]
    fn blocked_dead_letters_follow_their_predecessor() {
        let open = [letter(1, Some(7), false), letter(2, Some(7), true), letter(3, Some(7), true)];
        assert_eq!(plan(&[1], &open), (vec![1, 2, 3], vec![]));
    }

    #[test]
    fn unrequested_failure_blocks_its_successors() {
        let open = [
            letter(1, Some(7), false),
            letter(2, Some(7), true),
            letter(3, Some(7), false),
            letter(4, Some(7), true),
        ];
        assert_eq!(plan(&[1], &open), (vec![1, 2], vec![]));
        assert_eq!(plan(&[1, 4], &open), (vec![1, 2], vec![(4, 3)]));
        assert_eq!(plan(&[1, 3], &open), (vec![1, 2, 3, 4], vec![]));
    }

    #[test]
    fn dead_letter_waits_for_its_predecessor() {
        let open = [letter(1, Some(7), false), letter(2, Some(7), true), letter(5, Some(8), false)];
        assert_eq!(plan(&[2, 5], &open), (vec![5], vec![(2, 1)]));
    }

    #[test]
    fn possible_repeat_needs_an_explicit_request() {
        let late = ReplayCandidate { needs_request: true, ..letter(1, Some(7), false) };
        let open = [late, letter(2, Some(7), true), letter(3, None, false)];
        let requested = BTreeSet::from([1, 2, 3]);
        let unnamed = ReplayPlan::of(&requested, &open, false);
        assert_eq!((unnamed.letters, unnamed.waiting, unnamed.undecided), (vec![3], vec![(2, 1)], vec![1]));
        let named = ReplayPlan::of(&requested, &open, true);
        assert_eq!((named.letters, named.waiting, named.undecided), (vec![1, 2, 3], vec![], vec![]));
    }

    #[test]
    fn a_rejection_that_holds_nothing_blocks_no_replay() {
        let rejected = ReplayCandidate { needs_request: true, takes_key: true, ..letter(1, Some(7), false) };
        let open = [rejected, letter(2, Some(7), false), letter(3, Some(7), true)];
        assert_eq!(plan(&[1, 2, 3], &open), (vec![2, 3], vec![]));
        assert_eq!(ReplayPlan::of(&BTreeSet::from([1, 2]), &open, true).letters, [1, 2, 3]);
    }

    #[test]
    fn order_keys_are_per_consumer() {
        let other = ReplayCandidate { consumer: ConsumerId(2), ..letter(1, Some(7), false) };
        assert_eq!(plan(&[2], &[other, letter(2, Some(7), false)]), (vec![2], vec![]));
    }
}
