//! Runs one scenario until every job is applied or dropped.

use handstamp_flow::ShutdownPhase;
use handstamp_flow::queue::QueueEvent;

use super::checks::Calls;
use super::permits::LastPermit;
use super::process::{Process, ROUND_TRIP};
use super::scenario::Scenario;
use super::table::Table;
use super::tenants::{self, Trouble};
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::{Invariant, Report};

/// Separates this simulation's random numbers from those of the others.
const STREAM: u64 = 0x6a6f_6273;
/// More steps than this count as a busy loop.
const MAX_STEPS: u64 = 20_000;

/// What processes act on.
pub(super) struct Environment {
    pub(super) now: u64,
    pub(super) scenario: Scenario,
    pub(super) random: Random,
    pub(super) table: Table,
    pub(super) last_permit: LastPermit,
    pub(super) calls: Calls,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Kill,
    Shutdown,
    Resume,
}

pub(crate) struct JobWorld {
    env: Environment,
    processes: Vec<Process>,
    /// The latest is first.
    operations: Vec<(u64, Operation)>,
    trace: bool,
    steps: u64,
}

impl JobWorld {
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        let mut random = Random::new(seed ^ STREAM);
        let mut scenario = Scenario::draw(&mut random);
        scenario.deploy(&mut Random::new(scenario.config.seed));
        let operations = Self::operations(&scenario, &mut random);
        let jobs = scenario.jobs(&mut random).into_iter().map(|(due, key)| (due, key, None)).collect();
        let table = Table::new(jobs, scenario.dead_letters(&mut random));
        Self::of(scenario, random, table, operations, trace)
    }

    /// Every fourth seed has a scenario with tenants.
    pub(crate) fn with_tenants(seed: u64, trace: bool) -> Option<Self> {
        let trouble = Random::new(seed ^ STREAM).pick(&Trouble::ALL);
        seed.is_multiple_of(4).then(|| Self::beside_backlog(seed, trouble, 500, trace))
    }

    fn beside_backlog(seed: u64, trouble: Trouble, backlog: u32, trace: bool) -> Self {
        let mut random = Random::new(!seed ^ STREAM);
        let mut scenario = Scenario::draw(&mut random);
        trouble.configure(&mut scenario, &mut random);
        let operations = Self::operations(&scenario, &mut random);
        let table = Table::new(tenants::jobs(&scenario, backlog, &mut random), Vec::new());
        Self::of(scenario, random, table, operations, trace)
    }

    fn operations(scenario: &Scenario, random: &mut Random) -> Vec<(u64, Operation)> {
        // The fault's last dead letters are written just after it.
        let mut operations = vec![(scenario.fault_time.end + 100, Operation::Resume)];
        for _ in 0..random.below(3) {
            operations.push((random.below(8_000), random.pick(&[Operation::Kill, Operation::Shutdown])));
        }
        operations.sort_unstable_by(|one, other| other.cmp(one));
        operations
    }

    fn of(
        scenario: Scenario,
        random: Random,
        table: Table,
        operations: Vec<(u64, Operation)>,
        trace: bool,
    ) -> Self {
        if trace {
            println!("{scenario:?} {operations:?}");
        }
        let env = Environment {
            now: 0,
            scenario,
            random,
            table,
            last_permit: LastPermit::default(),
            calls: Calls::default(),
        };
        Self { env, processes: Vec::new(), operations, trace, steps: 0 }
    }

    pub(crate) fn report(&self) -> Report {
        Report { job_steps: self.steps, ..Report::default() }
    }

    pub(crate) fn run(&mut self) -> Checked {
        self.start_processes();
        let (trouble, is_undisturbed) = (self.env.scenario.trouble, self.operations.len() == 1);
        // The large tenant's backlog, which has the lowest ids, need not finish.
        while self.env.table.rows.values().next_back().is_some_and(|row| !tenants::is_large(row)) {
            let Self { env, processes, operations, .. } = self;
            let wakeups = processes.iter_mut().enumerate();
            let wakeup =
                wakeups.filter_map(|(index, process)| Some((process.next_wakeup(env)?, index))).min();
            let operation = operations.pop_if(|(at, _)| wakeup.is_none_or(|(wakeup, _)| *at <= wakeup));
            self.steps += 1;
            ensure(self.steps < MAX_STEPS, Invariant::Liveness, || {
                format!("{:?} is open at {}", env.table.rows.values().next(), env.now)
            })?;
            if let Some((at, operation)) = operation {
                env.now = env.now.max(at);
                self.operate(operation);
            } else if let Some((at, index)) = wakeup {
                env.now = env.now.max(at);
                processes[index].step(env)?;
                if self.trace {
                    let jobs: Vec<_> = processes[index].jobs.values().map(|job| job.row.id).collect();
                    println!("{} process {index} has jobs {jobs:?}", env.now);
                }
                // A supervisor restarts a process that stops after the fault.
                if env.scenario.fault_time.end <= env.now {
                    self.start_processes();
                }
            }
        }
        trouble.filter(|_| is_undisturbed).map_or(Ok(()), |trouble| self.env.calls.tenant.ended(trouble))
    }

    fn operate(&mut self, operation: Operation) {
        let index = self.env.random.index(self.processes.len());
        match operation {
            Operation::Kill => self.processes.remove(index).kill(&mut self.env),
            Operation::Shutdown => self.processes[index].stop(self.env.now),
            Operation::Resume => {
                for process in &mut self.processes {
                    process.events.extend([QueueEvent::Paused(false), QueueEvent::Slowed(false)]);
                }
            }
        }
        self.start_processes();
    }

    /// Of two running processes, one is distant.
    fn start_processes(&mut self) {
        let Self { env, processes, .. } = self;
        let is_running = |process: &&Process| process.phase == ShutdownPhase::Running;
        while processes.iter().filter(is_running).count() < env.scenario.processes {
            let has_near =
                processes.iter().filter(is_running).any(|other| other.transaction_time == ROUND_TRIP);
            processes.push(Process::new(env, if has_near { env.scenario.distance } else { 0 }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tenants_pass_a_hundred_thousand_jobs() {
        for (seed, trouble) in (0..).zip(Trouble::ALL) {
            assert_eq!(JobWorld::beside_backlog(seed, trouble, 100_000, false).run(), Ok(()), "{trouble:?}");
        }
    }
}
