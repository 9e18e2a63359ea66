//! Lets the calls that reach a step together share its transaction.
//!
//! Calls that arrive while one group runs form the next, and the first of them runs the step for all. If the group gives a
//! call no result, that call runs the step again alone.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// How long a group waits for the previous one, which may be stuck behind a lock or on a silent connection.
const PATIENCE: Duration = Duration::from_millis(400);

/// The groups of one step, whose members are `M` and whose results are `R`.
pub(super) struct Groups<M, R>(Mutex<Option<NewestGroup<M, R>>>);

struct NewestGroup<M, R> {
    /// Closed once the group starts.
    followers: mpsc::Sender<(M, oneshot::Sender<R>)>,
    /// Dropping this starts the group, because the next call has found it full.
    start: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

/// What a call does after it has joined a group.
pub(super) enum Joined<M, R> {
    /// Another call has run the step for it.
    Done(R),
    /// It runs the step for this group, until [`Group::finish`] returns its result.
    Leads(Group<M, R>),
}

pub(super) struct Group<M, R> {
    /// The leader, and then its followers.
    pub(super) members: Vec<M>,
    followers: Vec<oneshot::Sender<R>>,
    /// Dropping this starts the next group.
    running: Option<oneshot::Sender<()>>,
}

impl<M, R> Default for Groups<M, R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<M: Clone, R> Groups<M, R> {
    /// Joins the group that is forming, or forms one of up to `limit` members.
    pub(super) async fn join(&self, member: M, limit: usize) -> Joined<M, R> {
        let mut group = Group { members: vec![member.clone()], followers: Vec::new(), running: None };
        if limit < 2 {
            return Joined::Leads(group);
        }
        let (sender, result) = oneshot::channel();
        let formed = {
            let mut newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let has_joined =
                newest.as_ref().is_some_and(|it| it.followers.try_send((member, sender)).is_ok());
            (!has_joined).then(|| {
                let (followers, arrivals) = mpsc::channel(limit - 1);
                let ((start, full), (running, ended)) = (oneshot::channel(), oneshot::channel());
                group.running = Some(running);
                (newest.replace(NewestGroup { followers, start, ended }), arrivals, full)
            })
        };
        let Some((previous, mut arrivals, full)) = formed else {
            return result.await.map_or(Joined::Leads(group), Joined::Done);
        };
        if let Some(previous) = previous {
            drop(previous.start);
            tokio::select! {
                _ = timeout(PATIENCE, previous.ended) => {}
                _ = full => {}
            }
        }
        arrivals.close();
        while let Some((member, sender)) = arrivals.recv().await {
            group.members.push(member);
            group.followers.push(sender);
        }
        Joined::Leads(group)
    }
}

impl<M, R> Group<M, R> {
    pub(super) fn is_single(&self) -> bool {
        self.followers.is_empty()
    }

    /// Gives each follower its result, and returns the leader's. Only the leader stays in the group.
    pub(super) fn finish(&mut self, results: impl IntoIterator<Item = Option<R>>) -> Option<R> {
        let mut results = results.into_iter();
        let own = results.next().flatten();
        for (follower, result) in self.followers.drain(..).zip(results) {
            if let Some(result) = result {
                let _abandoned = follower.send(result);
            }
        }
        self.members.truncate(1);
        self.running = None;
        own
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns when each group of calls 0 to 5 starts. A step takes `took` for call 0, and fails in a group with `failing`.
    async fn starts(limit: usize, took: Duration, failing: u8) -> Vec<(u128, Vec<u8>)> {
        let (groups, starts, origin) = (Groups::default(), Mutex::new(Vec::new()), Instant::now());
        let call = async |call: u8| match groups.join(call, limit).await {
            Joined::Done(result) => result,
            Joined::Leads(mut group) => loop {
                let members = group.members.clone();
                starts.lock().expect("no panic").push((origin.elapsed().as_millis(), members.clone()));
                sleep(if call == 0 { took } else { STEP }).await;
                let works = group.is_single() || !members.contains(&failing);
                if let Some(result) = group.finish(members.into_iter().map(|call| works.then_some(call))) {
                    break result;
                }
            },
        };
        assert_eq!(join_all((0..6).map(&call)).await, [0, 1, 2, 3, 4, 5]);
        starts.into_inner().expect("no panic")
    }

    const STEP: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn a_group_starts_when_it_is_full_or_the_previous_one_has_ended_or_is_stuck() {
        assert_eq!(starts(9, STEP, 9).await, [(0, vec![0]), (10, vec![1, 2, 3, 4, 5])]);
        assert_eq!(starts(3, STEP, 9).await, [(0, vec![0]), (0, vec![1, 2, 3]), (10, vec![4, 5])]);
        assert_eq!(starts(9, STEP * 999, 9).await, [(0, vec![0]), (400, vec![1, 2, 3, 4, 5])]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_members_of_a_failed_group_run_alone_at_once() {
        assert_eq!(starts(9, STEP, 3).await[2..], [1, 2, 3, 4, 5].map(|call| (20, vec![call])));
    }
}
