//! Tells what a dead letter waits for. Whether that needs an operator also depends on the time and on the workers.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use sqlx::Pool;

use crate::utc::utc;
use handstamp_flow::health::{is_long_gap, is_overdue};
use handstamp_inbox::failure::{Failure, Reason};
use handstamp_inbox::store::dead_letters::{DeadLetter, HeldState};
use handstamp_inbox::store::{Store, consumers, heartbeats};

/// Returns a job's state in one word, which is also its value in JSON.
pub(crate) fn job_state(job: &DeadLetter) -> &'static str {
    match job.state {
        // A job that finishes is deleted.
        HeldState::Closed => "cancelled",
        HeldState::Leased => "running",
        _ if job.needs_operator() => "stopped",
        _ if job.was_tried() => "retrying",
        _ => "waiting",
    }
}

pub(crate) struct LetterStates {
    now: i64,
    /// The consumers without a running worker.
    unattended: BTreeSet<String>,
}

impl LetterStates {
    pub(crate) async fn load<DB: Store>(pool: &Pool<DB>) -> Result<Self, Failure> {
        let mut consumers = consumers::list(pool).await?;
        // A role that may read dead letters need not be allowed to read heartbeats.
        let heartbeats = heartbeats::latest(pool).await;
        consumers.retain(|consumer| {
            heartbeats
                .as_ref()
                .is_ok_and(|all| !all.iter().any(|it| it.consumer == consumer.id && it.is_live()))
        });
        Ok(Self {
            now: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed(),
            unattended: consumers.into_iter().map(|consumer| consumer.name).collect(),
        })
    }

    pub(crate) fn needs_operator(&self, letter: &DeadLetter) -> bool {
        // Scripts replay or drop what this selects, so it leaves out a message that only lacks a worker.
        letter.needs_operator() || (letter.replay_at.is_none() && self.endless_wait(letter).is_some())
    }

    /// Returns a dead letter's state for display.
    pub(crate) fn describe(&self, letter: &DeadLetter) -> String {
        if let Some(cause) = self.endless_wait(letter) {
            return format!("needs you: {cause}");
        }
        if letter.is_job() {
            let state = job_state(letter);
            return match letter.replay_at.filter(|_| letter.state == HeldState::Queued && !letter.is_due) {
                Some(at) => format!("{state}, runs at {}", utc(at)),
                None => state.to_owned(),
            };
        }
        match (letter.closed_at, letter.retry_at()) {
            (Some(_), _) => {
                let erased = if letter.erased_at.is_some() { ", erased" } else { "" };
                format!("{}{erased}", letter.outcome.as_deref().unwrap_or("closed"))
            }
            (None, Some(at)) => format!("will be retried at {}", utc(at)),
            (None, None) if letter.replay_at.is_some() => "to be replayed".to_owned(),
            (None, None) if letter.needs_operator() => "needs you".to_owned(),
            (None, None) => "waits for an earlier message".to_owned(),
        }
    }

    fn endless_wait(&self, letter: &DeadLetter) -> Option<&'static str> {
        match letter.replay_at {
            _ if letter.closed_at.is_some() => None,
            Some(due) => (is_overdue(self.now - due) && self.unattended.contains(&letter.consumer))
                .then_some("no worker is running"),
            None => (letter.reason == Reason::Early.as_str() && is_long_gap(self.now - letter.parked_at))
                .then_some("a version is missing"),
        }
    }
}
