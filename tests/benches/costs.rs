//! Measures handstamp's CPU time per message, without Kafka or a database:
//!
//! - `scheduler`: scheduling a record, from its arrival until its batch finishes;
//! - `machine`: stepping through its transaction;
//! - `read`: reading its key and the handler's arguments with the generated code.
//!
//! Run `cargo bench --features benches --bench costs`. With `COST=scheduler:500 MESSAGES=100000`, the program runs one
//! measurement once, so that valgrind can count its instructions.

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use handstamp::__private::Arguments;
use handstamp::{Handler, Json, Message, Position, idempotent};
use handstamp_flow::{
    Action, BatchEntry, BatchReport, ClaimStatus, Config, Epoch, Event, Intent, LaneStart, LogScheduler,
    Millis, NextOffset, Offset, OnFailure, Order, Outcome, Place, Restarts, Step, StepResult, TopicPartition,
    TransactionMachine,
};
use serde::Deserialize;
use sqlx::PgConnection;

const BATCHES: [usize; 2] = [1, 500];
/// Messages per iteration.
const MESSAGES: usize = 5_000;

#[derive(Deserialize)]
#[expect(dead_code, reason = "the benchmark only deserializes it")]
struct Deposit {
    account_id: i64,
    amount: i64,
}

#[expect(clippy::unused_async, reason = "handlers are async, and this one is never called")]
#[idempotent(consumer = "credits", key = header("event_id"))]
async fn credit(Json(_): Json<Deposit>, _: &mut PgConnection) -> sqlx::Result<()> {
    Ok(())
}

fn main() {
    if let Ok(cost) = std::env::var("COST") {
        return once(&cost);
    }
    let mut criterion = Criterion::default().configure_from_args();
    bench(&mut criterion, "scheduler", scheduler);
    bench(&mut criterion, "machine", machine);
    bench(&mut criterion, "read", |messages, _| read(&messages));
    criterion.final_summary();
}

fn bench(criterion: &mut Criterion, name: &str, cost: fn(Vec<Message>, usize)) {
    let mut group = criterion.benchmark_group(name);
    group.throughput(Throughput::Elements(MESSAGES as u64));
    for batch_size in BATCHES {
        group.bench_with_input(
            BenchmarkId::from_parameter(batch_size),
            &batch_size,
            |bencher, &batch_size| {
                bencher.iter_batched(
                    || messages(MESSAGES),
                    |messages| cost(messages, batch_size),
                    BatchSize::LargeInput,
                );
            },
        );
    }
    group.finish();
}

/// Runs one measurement once, for counting instructions.
fn once(cost: &str) {
    let count = std::env::var("MESSAGES").ok().and_then(|count| count.parse().ok());
    let messages = messages(count.expect("MESSAGES must be a number"));
    let (name, batch_size) = cost.split_once(':').unwrap_or((cost, "1"));
    let batch_size = batch_size.parse().expect("COST must end with a batch size");
    match name {
        "scheduler" => scheduler(messages, batch_size),
        "machine" => machine(messages, batch_size),
        "read" => read(&messages),
        // The baseline: building and dropping the messages.
        "none" => drop(black_box(messages)),
        _ => panic!("COST must be scheduler, machine, read or none, not {name}"),
    }
}

fn messages(count: usize) -> Vec<Message> {
    let message = |number: usize| {
        Message::builder()
            .header("event_id", format!("0199aaaa-0000-7000-8000-{number:012x}"))
            .key(b"account-7")
            .payload(br#"{"account_id": 7, "amount": 5}"#)
            .position(Position::new("deposits", 0, i64::try_from(number).expect("the count fits in an i64")))
            .build()
    };
    (0..count).map(message).collect()
}

/// Reads ahead as a worker does, and finishes every batch successfully.
fn scheduler(messages: Vec<Message>, batch_size: usize) {
    const AHEAD: usize = 1_000;
    let (tp, epoch) = (TopicPartition { topic: 0, partition: 0 }, Epoch(1));
    let mut scheduler: LogScheduler<Message> = LogScheduler::new(Config::default());
    let mut actions = Vec::new();
    let lane = LaneStart {
        acknowledged: NextOffset(0),
        order: Order::Partition,
        attempts: 5,
        on_failure: OnFailure::Park,
        park_limit: Some(100),
        batch_size,
        shares: true,
        parks_stuck: false,
        circuit_breaker: false,
        retries_parked: true,
        restarts: Restarts::default(),
    };
    let assigned = Event::Assigned { tp, epoch, start: Some(NextOffset(0)), lane };
    scheduler.step(Millis(0), assigned, &mut actions);
    let (mut running, mut buffered, mut now) = (None, 0_usize, 0);
    let mut messages = (0..).zip(messages).peekable();
    while messages.peek().is_some() || buffered > 0 {
        now += 1;
        while buffered < AHEAD
            && let Some((offset, handle)) = messages.next()
        {
            let record =
                Event::Record { tp, epoch, offset: Offset(offset), key: None, bytes: handle.size(), handle };
            scheduler.step(Millis(now), record, &mut actions);
            buffered += 1;
            running = running.or_else(|| started(&mut actions));
        }
        let (batch, records) = running.take().expect("a batch runs while records are buffered");
        buffered -= records;
        let finished = Event::Finished {
            batch,
            outcome: Outcome::Done,
            report: BatchReport { handlers: Millis(1), ..BatchReport::default() },
        };
        scheduler.step(Millis(now), finished, &mut actions);
        running = started(&mut actions);
    }
    black_box(scheduler.snapshot());
}

fn started(actions: &mut Vec<Action<Message>>) -> Option<(handstamp_flow::BatchId, usize)> {
    actions.drain(..).find_map(|action| match action {
        Action::Start(batch) => Some((batch.id, batch.records().count())),
        _ => None,
    })
}

#[expect(clippy::needless_pass_by_value, reason = "all measurements share one signature")]
fn machine(messages: Vec<Message>, batch_size: usize) {
    let mut offset = 0;
    for messages in messages.chunks(batch_size) {
        let entries = (0..messages.len()).map(|index| {
            offset += 1;
            let place = Place { part: 0, offset: Offset(offset), acknowledged: NextOffset(0) };
            BatchEntry {
                intent: Intent::Apply,
                place: Some(place),
                key: Some(index),
                order: None,
                fingerprint: None,
                version: None,
            }
        });
        let mut machine = TransactionMachine::new(entries.collect());
        loop {
            machine.advance(match machine.step() {
                Step::Claim => {
                    let found = ClaimStatus {
                        inserted: true,
                        parked: false,
                        expired: false,
                        ahead: false,
                        blocked: false,
                        fingerprint: None,
                        version: None,
                        other_version: None,
                        answer: None,
                    };
                    StepResult::Claimed { statuses: vec![found; messages.len()], rows: Vec::new() }
                }
                Step::End(_) => break,
                _ => StepResult::Done,
            });
        }
        black_box(machine.dispositions().count());
    }
}

fn read(messages: &[Message]) {
    for message in messages {
        let key = <credit as Handler>::KEY.read(message).expect("it has a key");
        let each = <credit as Handler>::Arguments::read(message, &key).ok();
        black_box((key.stored(), each));
    }
}
