//! Runs one scenario until every message is applied.

use super::database::Database;
use super::incident::{Harm, Incident};
use super::runner::{Environment, Run};
use super::scenario::Scenario;
use super::worker::Worker;
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::{Invariant, Report};

/// Separates this simulation's random numbers from those of the others.
const STREAM: u64 = 0x7265_636f_7665;
/// More steps than this count as a busy loop.
const MAX_STEPS: u64 = 200_000;
/// The time between searches for the dead letters that a deploy releases.
const RELEASE: u64 = 10_000;

pub(crate) struct RecoveryWorld {
    env: Environment,
    random: Random,
    workers: Vec<Worker>,
    /// The running batches, in the order in which their transactions asked for locks.
    runs: Vec<Run>,
    trace: bool,
    steps: u64,
}

impl RecoveryWorld {
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        let mut random = Random::new(seed ^ STREAM);
        Self::of(Scenario::draw(&mut random), random, trace)
    }

    /// Returns the incident of every fifth seed.
    pub(crate) fn incident(seed: u64, trace: bool) -> Option<Self> {
        let mut random = Random::new(seed ^ STREAM);
        seed.is_multiple_of(5).then(|| Self::of(Incident::scenario(seed / 5, &mut random), random, trace))
    }

    fn of(scenario: Scenario, mut random: Random, trace: bool) -> Self {
        if trace {
            println!("{scenario:?}");
        }
        let mut database = Database::default();
        database.handlers.unapplied.extend((0..).take(scenario.messages.len()));
        let mut env =
            Environment { scenario, database, now: 0, report: Report::default(), harm: Harm::default() };
        let workers =
            (0..env.scenario.workers).map(|number| Worker::new(&mut env, number, random.next())).collect();
        Self { env, random, workers, runs: Vec::new(), trace, steps: 0 }
    }

    pub(crate) fn report(&self) -> Report {
        Report { recovery_steps: self.steps, ..self.env.report }
    }

    pub(crate) fn run(&mut self) -> Checked {
        let mut deadlines: Vec<_> =
            self.env.scenario.messages.iter().map(|message| message.deadline).zip(0..).collect();
        deadlines.sort_unstable_by(|one, other| other.cmp(one));
        let mut next_release = 0;
        while let Some(&(deadline, id)) = deadlines.last() {
            let Environment { scenario, database, now, harm, .. } = &mut self.env;
            ensure(*now <= deadline && self.steps < MAX_STEPS, Invariant::Liveness, || {
                format!("message {id} is unapplied at {now}; incident: {:?}", scenario.incident)
            })?;
            if !database.handlers.unapplied.contains(&id) {
                deadlines.pop();
                continue;
            }
            scenario.incident.map_or(Ok(()), |incident| incident.check(*now, *harm))?;
            if next_release <= *now {
                next_release = *now + RELEASE;
                database
                    .release(*now, &self.workers.iter().map(|worker| Some(worker.build)).collect::<Vec<_>>());
            }
            self.steps += 1;
            self.step()?;
            let started = self.workers.iter_mut().flat_map(|worker| worker.started.drain(..));
            self.runs.extend(started.map(|request| Run::new(&self.env, request)));
            for index in 0..self.runs.len() {
                let (earlier, rest) = self.runs.split_at_mut(index);
                rest[0].try_lock(&self.env, earlier);
            }
        }
        Ok(())
    }

    /// Advances to the next kill, end of a transaction or timer.
    fn step(&mut self) -> Checked {
        let Self { env, random, workers, runs, trace, .. } = self;
        let wakeup = workers
            .iter_mut()
            .enumerate()
            .filter_map(|(index, worker)| Some((worker.next_wakeup(env)?, index)))
            .min();
        let times = runs
            .iter()
            .map(|run| run.transaction.ends)
            .chain(wakeup.map(|(at, _)| at))
            .chain(env.scenario.kills.last().copied());
        env.now = env.now.max(times.min().unwrap_or(u64::MAX));
        if env.scenario.kills.pop_if(|at| *at <= env.now).is_some() {
            // The slowed worker is restarted, then replaced, and then the other is.
            let replaced = env.scenario.incident.map(|_| u32::from(env.scenario.kills.is_empty()));
            let number = replaced.unwrap_or_else(|| random.pick(&[0, env.scenario.workers - 1]));
            runs.retain(|run| run.request.worker != number);
            env.database.abandon(env.now, number);
            workers[number as usize] = Worker::new(env, number, random.next());
        } else if let Some(index) = runs.iter().position(|run| run.transaction.ends <= env.now) {
            let mut run = runs.remove(index);
            if *trace {
                println!("{} {run:?}", env.now);
            }
            let (outcome, report) = run.end(env)?;
            workers[run.request.worker as usize].finished(env, &run.request, outcome, report);
        } else if let Some((_, index)) = wakeup {
            workers[index].poll(env);
        }
        Ok(())
    }
}
