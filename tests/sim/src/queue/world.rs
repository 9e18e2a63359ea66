//! Runs one scenario: faults, then quiet until the queue is empty, then a graceful shutdown.

use handstamp_flow::queue::QueueEvent;

use super::broker::Broker;
use super::database::Row;
use super::driver::{Driver, Environment};
use super::scenario::{Faults, SAFE_LIMIT, Scenario};
use super::timeline::{Input, Occurrence, Timeline};
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::{Invariant, Report};

/// Separates this simulation's random numbers from those of the Kafka simulation.
const STREAM: u64 = 0x7175_6575_6573;
/// The time by which the queue must be empty. One bad message may take twelve attempts, two minutes apart.
const TIME_LIMIT: u64 = 4 * 3_600_000;
/// More steps than this in one simulated second count as a busy loop.
const MAX_STEPS_PER_SECOND: u64 = 2_000;

pub(crate) struct QueueWorld {
    env: Environment,
    drivers: Vec<Driver>,
    steps: u64,
    /// The current second, and the step with which it began.
    second: (u64, u64),
}

impl QueueWorld {
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        let (mut random, mut time) = (Random::new(seed ^ STREAM), Timeline::default());
        let scenario = Scenario::draw(&mut random);
        if trace {
            println!("{scenario:?}");
        }
        for _ in 0..scenario.workers {
            time.after(0, Occurrence::Spawn);
        }
        for message in &scenario.messages {
            time.after(message.sent, Occurrence::Publish);
        }
        for _ in 0..if scenario.faults == Faults::All { random.below(8) } else { 0 } {
            let before = random.pick(&[2_000, scenario.quiet_from]);
            time.after(random.below(before), Occurrence::Fault);
        }
        // Failed extensions alone almost never outlast a hold.
        let loses_holds = scenario.faults == Faults::All && scenario.limits.hold.is_some();
        for _ in 0..if loses_holds { random.below(4) } else { 0 } {
            let before = random.pick(&[2_000, scenario.quiet_from]);
            time.after(random.below(before), Occurrence::HoldsLost);
        }
        let messages = scenario.messages.len();
        let (broker, rows) = (Broker::new(messages), vec![Row::default(); messages]);
        let env = Environment { scenario, random, time, broker, rows, trace, holds_lost: 0 };
        Self { env, drivers: Vec::new(), steps: 0, second: (0, 0) }
    }

    pub(crate) fn report(&self) -> Report {
        Report { queue_steps: self.steps, holds_lost: self.env.holds_lost, ..Report::default() }
    }

    pub(crate) fn run(&mut self) -> Checked {
        while self.env.broker.remaining > 0 {
            self.step()?;
        }
        for driver in &self.drivers {
            self.env.time.after(0, Occurrence::Process(driver.id, Input::Event(QueueEvent::Drain)));
        }
        while !self.drivers.is_empty() {
            self.step()?;
        }
        let Environment { scenario, broker, rows, .. } = &self.env;
        let is_excused = |message: usize| {
            let Some(limit) = scenario.limits.deliveries else { return false };
            broker.dropped.contains(&message) && scenario.faults == Faults::All && limit < SAFE_LIMIT
        };
        let lost = (0..rows.len()).find(|&message| !rows[message].is_processed && !is_excused(message));
        ensure(lost.is_none(), Invariant::NoneLost, || format!("{:?} lost message {lost:?}", scenario.faults))
    }

    fn step(&mut self) -> Checked {
        let Self { env, drivers, steps, second } = self;
        *steps += 1;
        let wakeup = drivers.iter().filter_map(|driver| Some((driver.wakeup?, driver.id))).min();
        let Some(occurrence) = env.time.advance(wakeup).filter(|_| env.time.now < TIME_LIMIT) else {
            return Err((
                Invariant::Liveness,
                format!("stalled with {} messages left", env.broker.remaining),
            ));
        };
        if env.time.now / 1_000 != second.0 {
            *second = (env.time.now / 1_000, *steps);
        }
        ensure(*steps - second.1 < MAX_STEPS_PER_SECOND, Invariant::Liveness, || "a worker spins".into())?;
        match occurrence {
            // A worker does not start without its database.
            Occurrence::Spawn if env.scenario.database_outage.contains(&env.time.now) => {
                env.time.after(env.scenario.database_outage.end - env.time.now, Occurrence::Spawn);
            }
            Occurrence::Spawn if env.broker.remaining > 0 => {
                drivers.push(Driver::new(*steps, env));
                if env.scenario.faults == Faults::RestartLoop && env.time.now < env.scenario.quiet_from {
                    env.time
                        .after(env.random.between(1_500, 4_000), Occurrence::Process(*steps, Input::Kill));
                }
            }
            Occurrence::Publish => env.broker.has_changed = true,
            Occurrence::HoldsLost => env.broker.expire_holds(),
            Occurrence::Fault if !drivers.is_empty() => {
                let input = match env.random.below(3) {
                    0 => Input::Kill,
                    1 => Input::Disconnect,
                    _ => Input::Event(QueueEvent::Drain),
                };
                let index = env.random.index(drivers.len());
                drivers[index].handle(env, input)?;
            }
            Occurrence::Process(id, input) => {
                if let Some(driver) = drivers.iter_mut().find(|driver| driver.id == id) {
                    driver.handle(env, input)?;
                }
            }
            Occurrence::Spawn | Occurrence::Fault => {}
        }
        for driver in drivers.extract_if(.., |driver| driver.has_exited) {
            if env.trace {
                println!("{} worker {} exits", env.time.now, driver.id);
            }
            env.broker.disconnect(&env.scenario, driver.id);
            env.time.after(env.random.between(100, 3_000), Occurrence::Spawn);
        }
        if std::mem::take(&mut env.broker.has_changed) {
            for driver in drivers {
                env.time.after(env.random.below(5), Occurrence::Process(driver.id, Input::Poll));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Six workers prefetch through a database outage that outlasts the longest hold.
    #[test]
    fn a_long_outage_drops_no_message_although_the_workers_outnumber_the_deliveries() {
        for seed in [34_305, 36_799] {
            for limit in [4, 7] {
                let mut world = QueueWorld::new(seed, false);
                let scenario = &mut world.env.scenario;
                assert_eq!((scenario.faults, scenario.workers), (Faults::DatabaseOutage, 6), "seed {seed}");
                scenario.limits.deliveries = Some(limit);
                assert_eq!(world.run(), Ok(()), "seed {seed}, limit {limit}");
                assert!(world.env.broker.dropped.is_empty(), "seed {seed}, limit {limit}");
            }
        }
    }
}
