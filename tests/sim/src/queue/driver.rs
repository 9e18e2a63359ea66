//! One worker process. It executes actions as the runtime's queue driver does, and checks each of them.

use std::collections::{BTreeMap, VecDeque};

use handstamp_flow::queue::{
    Arrival, QueueAction, QueueBatch, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use handstamp_flow::{BatchId, BatchReport, Millis, Outcome};

use super::broker::{Broker, Receipt};
use super::database::{Row, Transaction};
use super::scenario::{Behaviour, Faults, Scenario};
use super::timeline::{Input, Occurrence, Timeline};
use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::Invariant;
use crate::waits::QueueWaits;

const LONG_POLL: u64 = 10_000;
/// The longest that a request takes to fail.
const TIMEOUT: u64 = 5_000;
/// How long a slow handler call takes, which is more than one hold.
const SLOW_CALL: u64 = 40_000;
/// How long an operator takes to resume a handler that its park limit has paused.
const UNTIL_RESUMED: u64 = 3_000;

/// Everything outside the worker processes.
pub(super) struct Environment {
    pub(super) scenario: Scenario,
    pub(super) random: Random,
    pub(super) time: Timeline,
    pub(super) broker: Broker,
    pub(super) rows: Vec<Row>,
    pub(super) trace: bool,
    pub(super) holds_lost: u64,
}

impl Environment {
    fn fails(&mut self) -> bool {
        self.scenario.fails(self.time.now, &mut self.random)
    }

    fn has_database(&self) -> bool {
        !self.scenario.database_outage.contains(&self.time.now)
    }

    fn latency(&mut self, is_slow: bool) -> u64 {
        let longest = if is_slow || self.fails() { TIMEOUT } else { 20 };
        self.random.between(1, longest)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connection {
    Open,
    Broken,
    Closed,
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct Driver {
    pub(super) id: u64,
    scheduler: QueueScheduler,
    waits: QueueWaits,
    started: u64,
    pub(super) wakeup: Option<u64>,
    connection: Connection,
    items: BTreeMap<Ticket, Receipt>,
    identities: BTreeMap<usize, Ticket>,
    /// How many messages the broker sends unasked, once the first receive has subscribed.
    prefetch: Option<usize>,
    /// What it has sent, and the scheduler has not received.
    buffer: VecDeque<(Receipt, Arrival)>,
    next_ticket: u64,
    /// The room and the deadline of the pending receive.
    receive: Option<(usize, u64)>,
    /// The batches that wait for the isolation lock.
    waiting: VecDeque<(QueueBatch, Vec<Receipt>)>,
    running: BTreeMap<BatchId, (QueueBatch, Vec<Receipt>)>,
    /// When its shutdown must be complete.
    exit_by: Option<u64>,
    knows_outage: bool,
    /// Whether the broker sends nothing until the next receive.
    is_paused: bool,
    is_cancelled: bool,
    pub(super) has_exited: bool,
}

impl Driver {
    pub(super) fn new(id: u64, env: &Environment) -> Self {
        Self {
            id,
            scheduler: QueueScheduler::new(env.scenario.config, env.scenario.limits),
            waits: QueueWaits::new(),
            started: env.time.now,
            wakeup: Some(env.time.now),
            connection: Connection::Open,
            items: BTreeMap::new(),
            identities: BTreeMap::new(),
            prefetch: None,
            buffer: VecDeque::new(),
            next_ticket: 0,
            receive: None,
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            exit_by: None,
            knows_outage: false,
            is_paused: false,
            is_cancelled: false,
            has_exited: false,
        }
    }

    pub(super) fn handle(&mut self, env: &mut Environment, input: Input) -> Checked {
        let now = env.time.now;
        ensure(self.exit_by.is_none_or(|at| now <= at), Invariant::Liveness, || "a shutdown overran".into())?;
        match input {
            Input::Event(event) => self.step(env, event)?,
            Input::Poll => self.poll(env)?,
            Input::BatchEnds(batch) => self.end_batch(env, batch)?,
            Input::Ack(receipts) => {
                let results = self.settle(env, &receipts, |broker, receipt| broker.ack(now, receipt))?;
                for (ticket, _) in results.iter().filter(|(_, result)| *result != Settlement::Failed) {
                    self.forget(*ticket);
                }
                self.step(env, QueueEvent::Acked(results))?;
            }
            Input::Extend(receipts, hold) => {
                let results =
                    self.settle(env, &receipts, |broker, receipt| broker.extend(now, receipt, hold))?;
                self.step(env, QueueEvent::Extended(results))?;
            }
            Input::Disconnect if self.connection == Connection::Open => {
                self.connection = Connection::Broken;
                env.broker.disconnect(&env.scenario, self.id);
            }
            Input::Disconnect => {}
            Input::Kill => self.has_exited = true,
        }
        Ok(())
    }

    fn step(&mut self, env: &mut Environment, event: QueueEvent) -> Checked {
        let (now, config) = (env.time.now, env.scenario.config);
        match &event {
            QueueEvent::Opened(Some(_)) => self.connection = Connection::Open,
            QueueEvent::Probed(works) => self.knows_outage = !works,
            QueueEvent::Finished { outcome: Outcome::Environment | Outcome::Unknown, report, .. } => {
                self.knows_outage |= !report.in_handler && !report.conflict;
            }
            // After the drain come the last batches, two rounds of acknowledgements, and the close.
            QueueEvent::Drain => drop(self.exit_by.get_or_insert(now + config.drain.0 + 4 * TIMEOUT)),
            _ => {}
        }
        if env.trace {
            println!("{now} worker {}: {event:?}", self.id);
        }
        self.waits.event(&event);
        let actions = self.scheduler.step(Millis(now - self.started), event);
        self.waits.actions(now, &actions, self.knows_outage)?;
        for action in actions {
            if env.trace {
                println!("    {action:?}");
            }
            self.act(env, action)?;
        }
        self.begin_batches(env);
        self.wakeup = self.scheduler.next_wakeup().map(|at| self.started + at.0);
        self.has_exited = self.scheduler.is_finished();
        let batches = self.running.len() + self.waiting.len();
        let is_bounded = self.items.len() <= config.max_messages && batches <= config.max_running + 1;
        ensure(is_bounded, Invariant::Bounded, || {
            format!("{} messages, {batches} batches", self.items.len())
        })?;
        let is_clean = !self.has_exited || (batches == 0 && self.items.is_empty());
        ensure(is_clean, Invariant::DriverContract, || "a shutdown left batches or messages behind".into())
    }

    fn send(&self, env: &mut Environment, delay: u64, input: Input) {
        env.time.after(delay, Occurrence::Process(self.id, input));
    }

    fn reply(&self, env: &mut Environment, input: Input) {
        let delay = env.latency(false);
        self.send(env, delay, input);
    }

    fn receipt(&self, ticket: Ticket) -> Checked<Receipt> {
        self.items
            .get(&ticket)
            .copied()
            .ok_or_else(|| (Invariant::DriverContract, format!("{ticket:?} is forgotten")))
    }

    fn receipts(&self, tickets: &[Ticket]) -> Checked<Vec<(Ticket, Receipt)>> {
        tickets.iter().map(|&ticket| Ok((ticket, self.receipt(ticket)?))).collect()
    }

    fn forget_identity(&mut self, ticket: Ticket) {
        if let Some(Receipt { message, .. }) = self.items.get(&ticket)
            && self.identities.get(message) == Some(&ticket)
        {
            self.identities.remove(message);
        }
    }

    fn forget(&mut self, ticket: Ticket) {
        self.forget_identity(ticket);
        self.items.remove(&ticket);
    }

    fn act(&mut self, env: &mut Environment, action: QueueAction) -> Checked {
        let now = env.time.now;
        match action {
            QueueAction::Open => {
                ensure(!self.knows_outage, Invariant::NoReceiveInOutage, || "reconnected".into())?;
                let limits = (!env.fails()).then_some(env.scenario.limits);
                self.reply(env, Input::Event(QueueEvent::Opened(limits)));
            }
            QueueAction::Receive(room) => self.start_receive(env, room)?,
            QueueAction::CancelReceive => {
                self.receive = self.receive.map(|(room, _)| (room, now));
                self.reply(env, Input::Poll);
            }
            QueueAction::Start(batch) => {
                let mut others =
                    self.running.values().chain(&self.waiting).flat_map(|(other, _)| &other.tickets);
                let is_new = !others.any(|ticket| batch.tickets.contains(ticket));
                ensure(is_new, Invariant::DriverContract, || format!("{batch:?} repeats a running message"))?;
                let receipts =
                    batch.tickets.iter().map(|ticket| self.receipt(*ticket)).collect::<Checked<_>>()?;
                self.waiting.push_back((batch, receipts));
            }
            QueueAction::CancelBatches => {
                self.is_cancelled = true;
                self.running.keys().for_each(|batch| self.reply(env, Input::BatchEnds(*batch)));
            }
            QueueAction::Ack(tickets) => {
                let receipts = self.receipts(&tickets)?;
                for &(ticket, Receipt { message, .. }) in &receipts {
                    ensure(env.rows[message].is_processed, Invariant::AckAfterCommit, || {
                        format!("message {message}")
                    })?;
                    self.forget_identity(ticket);
                }
                self.reply(env, Input::Ack(receipts));
            }
            QueueAction::Extend(tickets, hold) => {
                self.reply(env, Input::Extend(self.receipts(&tickets)?, hold));
            }
            QueueAction::Defer { ticket, failures, delay } => {
                env.broker.defer(now, self.receipt(ticket)?, failures, delay);
                self.forget(ticket);
            }
            QueueAction::GiveBack(tickets) => {
                for ticket in tickets {
                    env.broker.extend(now, self.receipt(ticket)?, Millis(0));
                    self.forget(ticket);
                }
            }
            QueueAction::Forget(ticket) => {
                env.holds_lost += 1;
                self.forget(ticket);
            }
            QueueAction::Close(tickets) => {
                ensure(self.receive.is_none(), Invariant::DriverContract, || {
                    "closed during a receive".into()
                })?;
                self.settle(env, &self.receipts(&tickets)?, |broker, receipt| {
                    broker.extend(now, receipt, Millis(0))
                })?;
                env.broker.disconnect(&env.scenario, self.id);
                (self.items, self.identities, self.prefetch, self.buffer) = Default::default();
                self.connection = Connection::Closed;
                self.reply(env, Input::Event(QueueEvent::Closed));
            }
            QueueAction::Probe => {
                let works = env.has_database() && !env.fails();
                let delay = env.latency(!works);
                self.send(env, delay, Input::Event(QueueEvent::Probed(works)));
            }
            QueueAction::Stop(_, reason) => {
                ensure(false, Invariant::Liveness, || format!("stopped: {reason:?}"))?;
            }
            QueueAction::Prefetch(messages) => {
                let is_valid =
                    self.prefetch.is_some() && (1..=env.scenario.config.max_messages).contains(&messages);
                ensure(is_valid, Invariant::Bounded, || format!("a prefetch of {messages}"))?;
                self.prefetch = Some(messages);
            }
            QueueAction::Pause => self.is_paused = true,
            // An operator pauses the consumer to look at it, and then resumes it.
            QueueAction::Slowed(true) => {
                self.reply(env, Input::Event(QueueEvent::Paused(true)));
                self.send(env, UNTIL_RESUMED, Input::Event(QueueEvent::Paused(false)));
                self.send(env, UNTIL_RESUMED, Input::Event(QueueEvent::Slowed(false)));
            }
            QueueAction::Slowed(false)
            | QueueAction::BatchMode(_)
            | QueueAction::Circuit { .. }
            | QueueAction::RetryParked => {}
        }
        Ok(())
    }

    fn start_receive(&mut self, env: &mut Environment, room: usize) -> Checked {
        ensure(!self.knows_outage, Invariant::NoReceiveInOutage, || "received".into())?;
        let is_valid = room > 0 && self.receive.is_none() && self.connection != Connection::Closed;
        ensure(is_valid, Invariant::DriverContract, || {
            format!("receive of {room} on {:?}", self.connection)
        })?;
        let bytes: usize = self.items.values().map(|item| env.scenario.messages[item.message].bytes).sum();
        ensure(bytes < env.scenario.config.max_bytes, Invariant::Bounded, || {
            format!("received at {bytes} bytes")
        })?;
        self.is_paused = false;
        self.prefetch = self.prefetch.or(env.scenario.limits.prefetch);
        self.receive = Some((room, env.time.now + LONG_POLL));
        self.reply(env, Input::Poll);
        self.send(env, LONG_POLL, Input::Poll);
        Ok(())
    }

    fn poll(&mut self, env: &mut Environment) -> Checked {
        if let Some(prefetch) =
            self.prefetch.filter(|_| self.connection == Connection::Open && !self.is_paused)
        {
            let credit = prefetch.saturating_sub(env.broker.outstanding(env.time.now, self.id));
            self.buffer.extend(env.broker.receive(&env.scenario, env.time.now, self.id, credit));
        }
        let Some((room, deadline)) = self.receive.take() else { return Ok(()) };
        if self.connection == Connection::Broken {
            return self.step(env, QueueEvent::ReceiveFailed);
        }
        let received = if self.prefetch.is_some() {
            self.buffer.drain(..room.min(self.buffer.len())).collect()
        } else {
            env.broker.receive(&env.scenario, env.time.now, self.id, room)
        };
        if received.is_empty() && env.time.now < deadline {
            self.receive = Some((room, deadline));
            return Ok(());
        }
        let mut arrivals = Vec::new();
        for (receipt, arrival) in received {
            self.next_ticket += 1;
            let mut ticket = Ticket(self.next_ticket);
            if env.scenario.has_identities {
                ticket = *self.identities.entry(receipt.message).or_insert(ticket);
            }
            if self.items.insert(ticket, receipt).is_none() {
                arrivals.push((ticket, arrival));
            }
        }
        self.step(env, QueueEvent::Received(arrivals))
    }

    fn settle(
        &self,
        env: &mut Environment,
        receipts: &[(Ticket, Receipt)],
        request: impl Fn(&mut Broker, Receipt) -> Settlement,
    ) -> Checked<Vec<(Ticket, Settlement)>> {
        ensure(self.connection != Connection::Closed, Invariant::DriverContract, || {
            "settled after closing".into()
        })?;
        let settle = |&(ticket, receipt)| {
            if self.connection == Connection::Broken || env.fails() {
                return Ok((ticket, Settlement::Failed));
            }
            let result = request(&mut env.broker, receipt);
            // An acknowledgement may overtake an extension.
            let is_expected = result == Settlement::Done
                || env.rows[receipt.message].is_processed
                || env.scenario.faults == Faults::All;
            ensure(is_expected, Invariant::HoldsKept, || format!("{receipt:?} expired"))?;
            // The response may be lost too.
            Ok((ticket, if env.fails() { Settlement::Failed } else { result }))
        };
        receipts.iter().map(settle).collect()
    }

    fn begin_batches(&mut self, env: &mut Environment) {
        while let Some((batch, receipts)) = self.waiting.pop_front_if(|(batch, _)| {
            self.is_cancelled
                || batch.store.is_some()
                || self.running.values().all(|(other, _)| !batch.isolated && !other.isolated)
        }) {
            if self.is_cancelled || !env.has_database() {
                let outcome = if self.is_cancelled { Outcome::Cancelled } else { Outcome::Environment };
                let (delay, report) = (env.latency(true), BatchReport::default());
                self.send(
                    env,
                    delay,
                    Input::Event(QueueEvent::Finished { batch: batch.id, outcome, report }),
                );
                continue;
            }
            let crashes: Vec<_> = receipts.iter().map(|item| env.rows[item.message].crashes).collect();
            if batch.verifies_crashes && crashes.iter().any(|stored| Some(*stored) != batch.crashes) {
                self.reply(env, Input::Event(QueueEvent::Suspected { batch: batch.id, crashes }));
                continue;
            }
            let mut delay = env.latency(false);
            for &Receipt { message, .. } in
                receipts.iter().filter(|_| batch.park.is_none() && batch.store.is_none())
            {
                let row = &mut env.rows[message];
                row.crashes = batch.crashes.map_or(row.crashes, |assumed| assumed + 1);
                row.was_isolated |= batch.isolated;
                let is_slow =
                    !row.is_processed && env.scenario.messages[message].behaviour == Behaviour::Slow;
                delay += if is_slow { SLOW_CALL } else { 1 };
            }
            self.send(env, delay, Input::BatchEnds(batch.id));
            self.running.insert(batch.id, (batch, receipts));
        }
    }

    fn end_batch(&mut self, env: &mut Environment, id: BatchId) -> Checked {
        let Some((batch, receipts)) = self.running.remove(&id) else { return Ok(()) };
        let Environment { scenario, random, rows, broker, time, .. } = env;
        // A cancellation may come too late to prevent the commit.
        let ended = if self.is_cancelled && random.chance(700) {
            Some((Outcome::Cancelled, BatchReport::default()))
        } else {
            Transaction { scenario, random, rows, dropped: &broker.dropped, now: time.now }
                .run(&batch, &receipts)?
        };
        let Some((outcome, report)) = ended else { return self.handle(env, Input::Kill) };
        if batch.crashes.is_some() && env.has_database() {
            for item in receipts {
                env.rows[item.message].crashes = batch.crashes_after(outcome, report);
            }
        }
        self.step(env, QueueEvent::Finished { batch: id, outcome, report })
    }
}
