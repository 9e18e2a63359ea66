use std::collections::{BTreeMap, BTreeSet, HashMap};

use sqlx::PgConnection;

use super::Verdict;
use crate::faults::ledger::{Fate, LedgerState};
use crate::faults::worker::{CONSUMER, Receipts};

/// One consumer's contents of the database at the end of a testbed.
#[derive(Clone, Debug, Default)]
pub struct DatabaseState {
    /// In the order in which they were written.
    pub effects: Vec<Effect>,
    /// Partition and offset of every dead letter that is open, whether or not a retry is scheduled.
    pub letters: Vec<(i32, i64)>,
    /// The dead letters with reason `crashed`. The database cannot tell what caused a crash.
    pub crashed: BTreeSet<(i32, i64)>,
    /// The records that wait behind one of those, because they have its message key.
    pub behind_crashed: BTreeSet<(i32, i64)>,
    /// Partition and offset of every dead letter that is closed.
    pub closed: BTreeSet<(i32, i64)>,
    /// The balances of the accounts that received deposits.
    pub balances: HashMap<i64, i64>,
}

/// Partition and offset, and whether it is open, has crashed, and waits behind one that has.
type Letter = (i32, i64, bool, bool, bool);

#[derive(Clone, Copy, Debug)]
pub struct Effect {
    pub event: i64,
    pub account: i64,
    pub amount: i64,
    pub partition: i32,
    pub position: i64,
}

impl DatabaseState {
    /// Reads what the first handler wrote.
    pub async fn read(connection: &mut PgConnection) -> sqlx::Result<Self> {
        let effects = "SELECT event, account, amount, partition, position FROM effects ORDER BY id";
        Self::query(connection, CONSUMER, effects, "SELECT id, balance FROM account WHERE balance <> 0").await
    }

    /// Reads what the second handler wrote. It keeps no balances, so they are derived.
    pub async fn read_receipts(connection: &mut PgConnection) -> sqlx::Result<Self> {
        let effects = "SELECT event, account, amount, partition, position FROM receipts ORDER BY id";
        let balances = "SELECT account, sum(amount)::int8 FROM receipts GROUP BY account";
        Self::query(connection, Receipts::CONSUMER, effects, balances).await
    }

    async fn query(
        connection: &mut PgConnection,
        consumer: &str,
        effects: &'static str,
        balances: &'static str,
    ) -> sqlx::Result<Self> {
        let effects: Vec<(i64, i64, i64, i32, i64)> =
            sqlx::query_as(effects).fetch_all(&mut *connection).await?;
        let effect = |(event, account, amount, partition, position)| Effect {
            event,
            account,
            amount,
            partition,
            position,
        };
        let effects = effects.into_iter().map(effect).collect();
        let letters: Vec<Letter> = sqlx::query_as(
            r#"WITH letters AS (
                   SELECT *, closed_at IS NULL AS is_open,
                          coalesce(substring(error FROM '`([a-z]+)` after a call'), reason) = 'crashed' AS is_crashed
                   FROM handstamp.dead_letters WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1))
               SELECT partition, "offset", is_open, is_crashed,
                      reason = 'blocked' AND EXISTS (SELECT FROM letters head
                          WHERE head.is_open AND head.is_crashed AND head.message_key = l.message_key AND head.id < l.id)
               FROM letters l"#,
        )
        .bind(consumer)
        .fetch_all(&mut *connection)
        .await?;
        let (letters, closed): (Vec<_>, Vec<_>) =
            letters.into_iter().partition(|(_, _, is_open, ..)| *is_open);
        let place = |&(partition, offset, ..): &Letter| (partition, offset);
        let closed = closed.iter().map(place).collect();
        let crashed = letters.iter().filter(|(.., crashed, _)| *crashed).map(place).collect();
        let behind_crashed = letters.iter().filter(|(.., is_behind)| *is_behind).map(place).collect();
        let letters = letters.iter().map(place).collect();
        let balances: Vec<(i64, i64)> = sqlx::query_as(balances).fetch_all(connection).await?;
        Ok(Self {
            effects,
            letters,
            crashed,
            behind_crashed,
            closed,
            balances: balances.into_iter().collect(),
        })
    }

    /// Compares the contents with the ledger.
    pub fn evaluate(&self, state: &LedgerState) -> Verdict {
        let mut verdict = Verdict::default();
        let mut applied: BTreeMap<i64, u64> = BTreeMap::new();
        let mut sums: HashMap<i64, i64> = HashMap::new();
        let mut last: HashMap<(i32, Option<i64>), i64> = HashMap::new();
        for effect in &self.effects {
            let truncated = effect.is_truncated(state);
            if !truncated && !effect.is_asked_for(state) {
                verdict.foreign += 1;
                verdict.example(|| format!("effect does not match its record: {effect:?}"));
            }
            let times = applied.entry(effect.event).or_default();
            *times += 1;
            if *times > 1 {
                verdict.applied_twice += 1;
                verdict.example(|| format!("applied again: {effect:?}"));
            }
            *sums.entry(effect.account).or_default() += effect.amount;
            // A truncated offset now belongs to a later record, so it says nothing about order.
            if truncated || self.may_land_late(effect, state) {
                continue;
            }
            let one_after_the_other = (effect.partition, state.keyed.then_some(effect.account));
            let before = last.insert(one_after_the_other, effect.position).unwrap_or(-1);
            if before >= effect.position {
                verdict.out_of_order += 1;
                verdict.example(|| format!("after offset {before}: {effect:?}"));
            }
        }
        let accounts: BTreeSet<&i64> = sums.keys().chain(self.balances.keys()).collect();
        let differing = accounts.iter().filter(|account| sums.get(account) != self.balances.get(account));
        verdict.unbalanced = count(differing);
        self.evaluate_fates(state, &applied, &mut verdict);
        verdict
    }

    /// The other accounts of a partition continue while one waits in the database. `ordering` checks that account.
    fn may_land_late(&self, effect: &Effect, state: &LedgerState) -> bool {
        !state.keyed && self.closed.contains(&(effect.partition, effect.position))
    }

    fn evaluate_fates(&self, state: &LedgerState, applied: &BTreeMap<i64, u64>, verdict: &mut Verdict) {
        let mut letters: HashMap<(i32, i64), u64> = HashMap::new();
        for letter in &self.letters {
            *letters.entry(*letter).or_default() += 1;
        }
        let parked: BTreeSet<_> = self
            .letters
            .iter()
            .filter_map(|&(partition, offset)| state.number_at(partition, offset))
            .collect();
        let mut missing = BTreeSet::new();
        let mut listed: BTreeMap<i64, u64> = BTreeMap::new();
        for (partition, log) in (0..).zip(&state.logs) {
            for (offset, number) in (0..).zip(log).filter(|(_, number)| !state.left_parked.contains(*number))
            {
                let event = i64::try_from(*number).expect("numbers fit");
                let is_applied = applied.contains_key(&event);
                let dead = letters.get(&(partition, offset)).copied().unwrap_or(0);
                let fate = state.events[*number].fate;
                let gone = state.gone.contains(&(partition, offset));
                let has_crashed = self.crashed.contains(&(partition, offset));
                verdict.given_up += u64::from(has_crashed);
                let given_up = has_crashed || self.behind_crashed.contains(&(partition, offset));
                let to_apply = !gone && !given_up && matches!(fate, Fate::Applied(_) | Fate::Listed(_));
                let to_park = !gone && (given_up || matches!(fate, Fate::Parked(_) | Fate::Unreadable(_)));
                let is_parked = matches!(fate, Fate::Listed(_));
                if is_parked {
                    *listed.entry(event).or_default() += dead;
                }
                let lost = to_apply && !is_applied && missing.insert(event);
                let unparked = to_park && dead == 0 && !(fate.is_rejected() && parked.contains(number));
                let wrongly_dead = !is_parked && dead > u64::from(to_park);
                // A resent event's dead letter is closed shortly after the event is applied.
                let both = !is_parked && !given_up && dead > 0 && is_applied;
                verdict.lost += u64::from(lost);
                verdict.unparked += u64::from(unparked);
                verdict.wrongly_dead += u64::from(wrongly_dead);
                verdict.dead_and_applied += u64::from(both);
                for (is, what) in [
                    (lost, "lost"),
                    (unparked, "not parked"),
                    (wrongly_dead, "dead"),
                    (both, "dead and applied"),
                ] {
                    if is {
                        verdict
                            .example(|| format!("{what}: event {event} at {partition}@{offset}, {fate:?}"));
                    }
                }
            }
        }
        for (event, letters) in listed {
            verdict.unparked += u64::from(letters == 0);
            verdict.wrongly_dead += u64::from(letters > 1);
            if letters != 1 {
                verdict.example(|| format!("listed {letters} times: event {event}"));
            }
        }
    }
}

impl Effect {
    /// Whether log truncation has since removed its record.
    fn is_truncated(&self, state: &LedgerState) -> bool {
        usize::try_from(self.event)
            .is_ok_and(|event| state.truncated.contains(&(self.partition, self.position, event)))
    }

    /// Returns whether the effect's source record was readable and matches the effect.
    fn is_asked_for(&self, state: &LedgerState) -> bool {
        if state.gone.contains(&(self.partition, self.position)) {
            return false;
        }
        let record = || {
            let number = state.number_at(self.partition, self.position)?;
            Some((i64::try_from(number).ok()?, state.events.get(number)?))
        };
        record().is_some_and(|(number, event)| {
            (number, event.account, event.amount) == (self.event, self.account, self.amount)
        })
    }
}

fn count(items: impl Iterator) -> u64 {
    u64::try_from(items.count()).expect("counts fit")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::ledger::Event;
    use crate::faults::worker::{HandlerFault, TransactionMisuse};

    /// One partition: a good event, a poison one, another good one, and the first once more.
    fn state() -> LedgerState {
        let event = |fate| Event { account: 1, amount: 10, fate };
        let good = event(Fate::Applied(HandlerFault::None));
        let events = vec![good, event(Fate::Parked(HandlerFault::Rejected)), good];
        LedgerState { events, logs: vec![vec![0, 1, 2, 0]], ..LedgerState::default() }
    }

    fn effect(event: i64) -> Effect {
        Effect { event, account: 1, amount: 10, partition: 0, position: event }
    }

    fn database_state() -> DatabaseState {
        let effects = vec![effect(0), effect(2)];
        let balances = HashMap::from([(1, 20)]);
        DatabaseState { effects, letters: vec![(0, 1)], balances, ..DatabaseState::default() }
    }

    fn judged(change: impl FnOnce(&mut DatabaseState)) -> Verdict {
        judged_by(&state(), change)
    }

    fn judged_by(state: &LedgerState, change: impl FnOnce(&mut DatabaseState)) -> Verdict {
        let mut database_state = database_state();
        change(&mut database_state);
        Verdict { examples: Vec::new(), ..database_state.evaluate(state) }
    }

    /// Returns a ledger in which the record at `offset` was deleted before it was read.
    fn without(offset: i64) -> LedgerState {
        LedgerState { gone: BTreeSet::from([(0, offset)]), ..state() }
    }

    #[test]
    fn correct_effects_pass() {
        assert_eq!(judged(|_| {}), Verdict::default());
    }

    #[test]
    fn an_event_without_effect_is_lost() {
        let verdict = judged(|database_state| {
            database_state.effects.pop();
            database_state.balances.insert(1, 10);
        });
        assert_eq!(verdict, Verdict { lost: 1, ..Verdict::default() });
    }

    #[test]
    fn a_poison_record_without_a_dead_letter_is_missing() {
        let verdict = judged(|database_state| database_state.letters.clear());
        assert_eq!(verdict, Verdict { unparked: 1, ..Verdict::default() });
    }

    #[test]
    fn only_the_copy_of_a_rejected_record_needs_no_dead_letter() {
        let mut state = LedgerState { logs: vec![vec![0, 1, 2, 1]], ..state() };
        assert_eq!(judged_by(&state, |_| {}), Verdict::default());
        state.events[1].fate = Fate::Parked(HandlerFault::Crashes);
        assert_eq!(judged_by(&state, |_| {}), Verdict { unparked: 1, ..Verdict::default() });
    }

    #[test]
    fn an_event_parked_after_crashes_is_counted_but_not_lost() {
        let verdict = judged(|database_state| {
            database_state.effects.pop();
            database_state.balances.insert(1, 10);
            database_state.letters.push((0, 2));
            database_state.crashed.insert((0, 2));
        });
        assert_eq!(verdict, Verdict { given_up: 1, ..Verdict::default() });
    }

    #[test]
    fn an_event_behind_a_crashed_one_is_not_lost_and_needs_no_kills() {
        let verdict = judged(|database_state| {
            database_state.effects.pop();
            database_state.balances.insert(1, 10);
            database_state.letters.push((0, 2));
            database_state.behind_crashed.insert((0, 2));
        });
        assert_eq!(verdict, Verdict::default());
    }

    #[test]
    fn records_that_were_deleted_are_not_missed() {
        let verdict = judged_by(&without(2), |database_state| {
            database_state.effects.pop();
            database_state.balances.insert(1, 10);
        });
        assert_eq!(verdict, Verdict::default());
        assert_eq!(
            judged_by(&without(1), |database_state| database_state.letters.clear()),
            Verdict::default()
        );
    }

    #[test]
    fn an_event_with_a_surviving_record_is_missing() {
        let verdict = judged_by(&without(3), |database_state| {
            database_state.effects.remove(0);
            database_state.balances.insert(1, 10);
        });
        assert_eq!(verdict, Verdict { lost: 1, ..Verdict::default() });
    }

    #[test]
    fn an_effect_of_a_record_that_was_deleted_is_foreign() {
        assert_eq!(judged_by(&without(2), |_| {}), Verdict { foreign: 1, ..Verdict::default() });
    }

    #[test]
    fn an_event_applied_again_from_another_record_is_applied_twice() {
        let verdict = judged(|database_state| {
            database_state.effects.push(Effect { position: 3, ..effect(0) });
            database_state.balances.insert(1, 30);
        });
        assert_eq!(verdict, Verdict { applied_twice: 1, ..Verdict::default() });
    }

    #[test]
    fn an_effect_that_differs_from_its_record_is_foreign() {
        let foreign: [fn(&mut Effect); 5] = [
            |effect| effect.position = 3,
            |effect| effect.position = 9,
            |effect| effect.partition = 1,
            |effect| effect.account = 2,
            |effect| effect.amount = 11,
        ];
        for change in foreign {
            let verdict = judged(|database_state| change(&mut database_state.effects[1]));
            assert_eq!(verdict.foreign, 1, "{verdict:?}");
        }
    }

    #[test]
    fn an_effect_of_an_unknown_event_is_foreign() {
        let verdict = judged(|database_state| {
            database_state.effects.push(Effect { position: 3, ..effect(7) });
            database_state.balances.insert(1, 30);
        });
        assert_eq!(verdict, Verdict { foreign: 1, ..Verdict::default() });
    }

    #[test]
    fn swapped_effects_are_out_of_order() {
        let verdict = judged(|database_state| database_state.effects.reverse());
        assert_eq!(verdict, Verdict { out_of_order: 1, ..Verdict::default() });
    }

    #[test]
    fn only_an_event_that_waited_may_land_late_and_never_with_key_order() {
        let late = |has_waited: bool, keyed| {
            let verdict = judged_by(&LedgerState { keyed, ..state() }, |database_state| {
                database_state.effects.reverse();
                database_state.closed.extend(has_waited.then_some((0, 0)));
            });
            verdict.out_of_order
        };
        assert_eq!([late(true, false), late(true, true), late(false, false)], [0, 1, 1]);
    }

    #[test]
    fn a_parked_event_is_lost_unless_it_was_reported_as_left_parked() {
        let park = |database_state: &mut DatabaseState| {
            database_state.effects.pop();
            database_state.balances.insert(1, 10);
            database_state.letters.push((0, 2));
        };
        assert_eq!(judged(park), Verdict { lost: 1, wrongly_dead: 1, ..Verdict::default() });
        assert_eq!(
            judged_by(&LedgerState { left_parked: BTreeSet::from([2]), ..state() }, park),
            Verdict::default()
        );
    }

    #[test]
    fn key_order_is_checked_per_account() {
        let reversed = |accounts: [i64; 2]| {
            let mut database_state = database_state();
            for (effect, account) in database_state.effects.iter_mut().zip(accounts) {
                effect.account = account;
            }
            database_state.effects.reverse();
            database_state.evaluate(&LedgerState { keyed: true, ..state() }).out_of_order
        };
        assert_eq!((reversed([1, 2]), reversed([1, 1])), (0, 1));
    }

    #[test]
    fn an_open_dead_letter_of_an_applied_event_is_reported() {
        let verdict = judged(|database_state| database_state.letters.push((0, 2)));
        assert_eq!(verdict, Verdict { dead_and_applied: 1, wrongly_dead: 1, ..Verdict::default() });
    }

    /// The first event's handler commits its own transaction, on the event's first record.
    fn listed(letters: &[(i32, i64)]) -> Verdict {
        let mut state = state();
        state.events[0].fate = Fate::Listed(HandlerFault::Misbehaves(TransactionMisuse::Commits));
        let mut database_state = database_state();
        database_state.letters.extend(letters);
        Verdict { examples: Vec::new(), ..database_state.evaluate(&state) }
    }

    #[test]
    fn an_in_doubt_event_is_applied_and_parked_once() {
        assert_eq!(listed(&[(0, 0)]), Verdict::default());
        assert_eq!(listed(&[]), Verdict { unparked: 1, ..Verdict::default() });
        assert_eq!(listed(&[(0, 0), (0, 3)]), Verdict { wrongly_dead: 1, ..Verdict::default() });
    }

    #[test]
    fn a_balance_that_is_not_the_sum_of_its_effects_is_unbalanced() {
        let verdict = judged(|database_state| {
            database_state.balances.insert(1, 30);
        });
        assert_eq!(verdict, Verdict { unbalanced: 1, ..Verdict::default() });
    }
}
