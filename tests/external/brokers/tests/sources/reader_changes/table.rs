//! Each change of a broker's reader, which is a group or a durable consumer, after each history of the inbox. Some rows
//! change the handler first, and some move the stream to another server.
//!
//! A cell passes if every event has exactly one effect. A row that may halt the worker must name a remedy, which the cell
//! then follows.

use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use handstamp::{Json, Message, Source, Worker, WorkerError, idempotent};
use handstamp_brokers::Queue;
use handstamp_inbox::consumers::accept_key;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{SqliteConnection, SqlitePool};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use self::Code::{Filtered, Plain, Rekeyed, Upsert};
use self::Step::{
    Consume, Create, Delete, DeleteEarly, DeleteNewest, Deploy, Move, Name, Split, Subjects, Trim, Work,
};
use crate::calls::eventually;

/// What the code says about the reader.
#[derive(Clone, Copy)]
pub struct Reader {
    pub name: &'static str,
    /// Only JetStream has subjects. The other brokers deliver every event.
    pub subjects: &'static [&'static str],
}

/// An operator's tools for one broker. Each stream has one partition, and its first event is number 0.
pub trait Broker: Queue + Sized {
    /// The histories to test.
    const HISTORIES: &[History] = &[History::Own, History::TakenOver, History::Pruned, History::Unknown];
    /// Whether a reader can be deleted while a worker reads it.
    const DELETES_ACTIVE_READERS: bool = true;

    /// Creates a stream without a reader.
    async fn stream() -> Result<Self>;
    /// Creates a stream with this one's name on another server.
    async fn namesake(&self) -> Result<Namesake<Self>> {
        bail!("the broker has no second server")
    }
    fn read(&self, reader: Reader) -> Result<Self::Source>;
    async fn send(&self, _subject: &str, message: Message) -> Result<()> {
        self.publish(&[message]).await
    }
    /// Creates the reader, which is to skip `skipped` events. Replaces one that a running worker has just created.
    async fn create_reader(&self, reader: Reader, skipped: u32) -> Result<()>;
    async fn create_reader_for_new(&self, _reader: Reader) -> Result<()> {
        bail!("the broker's readers need a position")
    }
    async fn delete_reader(&self, reader: Reader) -> Result<()>;
    /// Reads and acknowledges every event, as another service would.
    async fn consume(&self, reader: Reader) -> Result<()>;
    /// Removes the events before this one.
    async fn trim(&self, number: u32) -> Result<()>;
    async fn delete_event(&self, _number: u32) -> Result<()> {
        bail!("the broker cannot delete one event")
    }
}

/// A stream on another server.
pub struct Namesake<B> {
    pub broker: B,
    /// Stops that server when it is dropped.
    pub server: Box<dyn Send + Sync>,
}

/// A version of the handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    Plain,
    Rekeyed,
    Upsert,
    /// It takes only the subject `eu`.
    Filtered,
}

/// What has happened before the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    /// The handler has processed every event, and has its key.
    Own,
    /// A former service processed the first events through the same reader.
    TakenOver,
    /// The handler has pruned every key, and no longer has `retention`.
    Pruned,
    /// As `TakenOver`, but version 0.1.3 wrote the bookmark.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    First,
    End,
    /// At the end too, but without naming a position.
    New,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The code names this reader.
    Name(&'static str),
    /// The code names these subjects.
    Subjects(&'static [&'static str]),
    Create(Start),
    Delete,
    /// Another service reads the reader to its end.
    Consume,
    /// The stream loses its processed events.
    Trim,
    /// The stream loses only the newest processed event.
    DeleteNewest,
    /// A worker processes the waiting events, and more arrive.
    Work,
    /// The next workers run this version of the handler.
    Deploy(Code),
    /// One producer sends to another server. The others then send to the former, which a worker drains.
    Split,
    /// The workers and all producers use the other server.
    Move,
    /// The other server loses its first event, whose subject no reader wants.
    DeleteEarly,
}

const FIRST: Reader = Reader { name: "first", subjects: &["eu", "us"] };
const RENAME: Step = Name("second");
const MORE: Step = Subjects(&["eu", "us", "ch"]);
const FEWER: Step = Subjects(&["eu"]);
const AT_START: Step = Create(Start::First);
const AT_END: Step = Create(Start::End);

/// Returns the steps of a row.
pub fn steps(row: &str) -> &'static [Step] {
    match row {
        "deleted" => &[Delete],
        "recreated_at_the_start" => &[Delete, AT_START],
        "recreated_at_the_end" => &[Delete, AT_END],
        "recreated_twice" => &[Delete, AT_START, Work, Delete, AT_START],
        "renamed" => &[RENAME],
        "renamed_to_one_at_the_start" => &[RENAME, AT_START],
        "renamed_to_one_at_the_end" => &[RENAME, AT_END],
        "renamed_to_one_of_another_service" => &[RENAME, AT_START, Consume],
        "renamed_and_rolled_back" => &[RENAME, Work, Name(FIRST.name)],
        "trimmed_and_deleted" => &[Trim, Delete],
        "trimmed_and_recreated_at_the_end" => &[Trim, Delete, AT_END],
        "trimmed_and_renamed_to_one_at_the_end" => &[Trim, RENAME, AT_END],
        "deleted_with_the_bookmarks_event" => &[DeleteNewest, Delete],
        "renamed_with_more_subjects" => &[RENAME, MORE],
        "renamed_with_fewer_subjects" => &[RENAME, FEWER],
        "recreated_with_more_subjects" => &[Delete, MORE, AT_START],
        "narrowed_and_widened" => &[Delete, FEWER, Work, RENAME, Subjects(FIRST.subjects)],
        "rekeyed_and_recreated" => &[Deploy(Rekeyed), Work, Delete, AT_START],
        "rekeyed_and_renamed_with_more_subjects" => &[Deploy(Rekeyed), Work, RENAME, MORE],
        "upserted_and_recreated" => &[Deploy(Upsert), Work, Delete, AT_START],
        "no_longer_upserted_and_recreated" => &[Deploy(Upsert), Work, Deploy(Plain), Work, Delete, AT_START],
        "no_longer_filtered_and_recreated" => {
            &[Deploy(Filtered), Work, Deploy(Plain), Work, Delete, AT_START]
        }
        "moved" => &[Split, Move],
        "moved_to_one_at_the_start" => &[Split, Move, AT_START],
        "moved_to_one_for_new_events" => &[Split, Move, Create(Start::New)],
        "trimmed_and_moved" => &[Split, Trim, Move],
        "moved_to_one_with_a_deleted_event" => &[Split, Move, DeleteEarly, AT_START],
        _ => panic!("the table has no row `{row}`"),
    }
}

/// Declares one test per row, for each history. A row with `=> HISTORIES` may halt the worker after those.
macro_rules! rows {
    ($broker:ty: $($row:ident $(=> $halts:expr)?),* $(,)?) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $row() -> anyhow::Result<()> {
            let halts: &[&[super::table::History]] = &[$($halts)?];
            super::table::run::<$broker>(super::table::steps(stringify!($row)), &halts.concat()).await
        }
    )*};
}
pub(crate) use rows;

/// Makes the change after each history: between two workers and, if it is one deploy, while the former worker runs.
pub async fn run<B: Broker>(steps: &[Step], halts: &[History]) -> Result<()> {
    let is_one_deploy = !steps.contains(&Work) && !steps.contains(&Split);
    let can_roll = is_one_deploy && (B::DELETES_ACTIVE_READERS || !steps.contains(&Delete));
    // The cells copy one database, to save its migrations.
    let (folder, pool) = database(None).await?;
    pool.close().await;
    let cells = B::HISTORIES.iter().flat_map(|&history| [(history, false), (history, true)]);
    for (history, is_rolling) in cells.filter(|&(_, is_rolling)| can_roll || !is_rolling) {
        let cell = Box::pin(Cell::<B>::run(&folder, history, is_rolling, steps, halts.contains(&history)));
        cell.await.with_context(|| format!("history: {history:?}, rolling: {is_rolling}"))?;
    }
    Ok(())
}

/// Creates a database with a table for the effects of [`record`], or copies a closed one.
pub async fn database(original: Option<&TempDir>) -> Result<(TempDir, SqlitePool)> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("db");
    let options = SqliteConnectOptions::new().filename(&file).create_if_missing(true);
    if let Some(original) = original {
        std::fs::copy(original.path().join("db"), file)?;
        return Ok((folder, SqlitePool::connect_with(options.journal_mode(SqliteJournalMode::Wal)).await?));
    }
    let pool = SqlitePool::connect_with(options).await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE effects (number INTEGER)").execute(&pool).await?;
    Ok((folder, pool))
}

#[idempotent(consumer = "changes", key = header("event_id"))]
pub async fn record(Json(number): Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects VALUES (?)").bind(number).execute(conn).await.map(drop)
}

#[idempotent(consumer = "changes", key = message_id)]
async fn rekeyed(number: Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    record(number, conn).await
}

#[idempotent(consumer = "changes", key = header("event_id"), mode = upsert("a repeat fails the test"))]
async fn upsert(number: Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    record(number, conn).await
}

#[idempotent(consumer = "changes", key = header("event_id"), when = header("subject") == "eu")]
async fn filtered(number: Json<u32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    record(number, conn).await
}

struct Running {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), WorkerError>>,
    health: handstamp::Health,
}

impl Running {
    fn start(pool: &SqlitePool, code: Code, source: impl Source) -> Self {
        let (stop, stopped) = oneshot::channel();
        let pool = SqlitePool::connect_lazy_with((*pool.connect_options()).clone());
        let worker = match code {
            Plain => Worker::builder(pool).consume_from::<record>(source),
            Rekeyed => Worker::builder(pool).consume_from::<rekeyed>(source),
            Upsert => Worker::builder(pool).consume_from::<upsert>(source),
            Filtered => Worker::builder(pool).consume_from::<filtered>(source),
        };
        let worker = worker.with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
        Self { stop, health: worker.health(), task: tokio::spawn(worker.run()) }
    }

    /// Stops the worker once the condition holds, or returns the error with which it has ended.
    async fn until(self, condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
        eventually(async || Ok(self.task.is_finished() || condition().await?)).await?;
        drop(self.stop);
        Ok(self.task.await??)
    }
}

struct Cell<B> {
    broker: B,
    pool: SqlitePool,
    history: History,
    reader: Reader,
    code: Code,
    /// The stream on the server that the workers do not use.
    other: Option<Namesake<B>>,
    /// The events that were sent to the other server before the move.
    early: Range<u32>,
    /// The events that must have no effect, because they were filtered or wait on the other server.
    excluded: Vec<u32>,
    /// The subject of each event.
    sent: Vec<&'static str>,
    /// How many events the last worker had before it.
    processed: u32,
}

impl<B: Broker> Cell<B> {
    async fn run(
        empty: &TempDir,
        history: History,
        is_rolling: bool,
        steps: &[Step],
        may_halt: bool,
    ) -> Result<()> {
        let (_folder, pool) = database(Some(empty)).await?;
        let mut cell = Self {
            broker: B::stream().await?,
            pool,
            history,
            reader: FIRST,
            code: Plain,
            other: None,
            early: 0..0,
            excluded: Vec::new(),
            sent: Vec::new(),
            processed: 0,
        };
        cell.begin().await?;
        let former = if is_rolling { Some(cell.start().await?) } else { None };
        for &step in steps {
            cell.change(step).await?;
        }
        // The last event shows that the worker has passed the others.
        cell.send().await?;
        if let Err(error) = cell.catch_up().await {
            ensure!(may_halt && matches!(error.downcast_ref(), Some(WorkerError::Configuration(_))), error);
            cell.follow_remedy(&error.to_string()).await?;
            cell.catch_up().await.context("after the remedy")?;
        }
        if let Some(former) = former {
            former.until(async || Ok(true)).await?;
            cell.send().await?;
            cell.catch_up().await.context("after the former worker has stopped")?;
        }
        let effects = cell.effects().await?;
        ensure!(effects.is_sorted_by(|one, next| one < next), "events were repeated: {effects:?}");
        ensure!(!effects.iter().any(|number| cell.excluded.contains(number)), "filtered events were applied");
        cell.broker.delete().await?;
        if let Some(Namesake { broker, server: _running }) = cell.other {
            broker.delete().await?;
        }
        Ok(())
    }

    async fn begin(&mut self) -> Result<()> {
        self.broker.create_reader(FIRST, 0).await?;
        self.send().await?;
        if matches!(self.history, History::TakenOver | History::Unknown) {
            self.broker.consume(FIRST).await?;
            for number in self.wanted() {
                sqlx::query("INSERT INTO effects VALUES (?)").bind(number).execute(&self.pool).await?;
            }
        }
        self.send().await?;
        self.work().await
    }

    async fn change(&mut self, step: Step) -> Result<()> {
        match step {
            Name(name) => self.reader.name = name,
            Subjects(subjects) => self.reader.subjects = subjects,
            Create(Start::First) => self.broker.create_reader(self.reader, 0).await?,
            Create(Start::End) => self.broker.create_reader(self.reader, self.numbers().end).await?,
            Create(Start::New) => self.broker.create_reader_for_new(self.reader).await?,
            Delete => self.broker.delete_reader(self.reader).await?,
            Consume => self.broker.consume(self.reader).await?,
            Trim => self.broker.trim(self.processed).await?,
            DeleteNewest => self.broker.delete_event(self.processed - 1).await?,
            Work => self.work().await?,
            Deploy(code) => {
                if code == Rekeyed {
                    accept_key(&self.pool, "changes", "message_id").await?;
                }
                self.code = code;
            }
            Split => self.split().await?,
            Move => {
                self.store_bookmark().await?;
                self.switch_servers();
                self.excluded.clear();
            }
            DeleteEarly => self.broker.delete_event(self.early.start).await?,
        }
        Ok(())
    }

    async fn split(&mut self) -> Result<()> {
        self.other = Some(self.broker.namesake().await?);
        self.early.start = self.numbers().end;
        self.switch_servers();
        self.send().await?;
        self.switch_servers();
        self.early.end = self.numbers().end;
        self.excluded.extend(self.early.clone());
        self.send().await?;
        self.processed = self.numbers().end;
        self.catch_up().await
    }

    fn switch_servers(&mut self) {
        std::mem::swap(&mut self.broker, &mut self.other.as_mut().expect("a split").broker);
    }

    /// A worker stores a bookmark when it starts, and then only every ten seconds.
    async fn store_bookmark(&self) -> Result<()> {
        self.start().await?.until(async || Ok(true)).await
    }

    /// Processes every event, lets the history take its course, and sends more.
    async fn work(&mut self) -> Result<()> {
        if self.code == Filtered {
            let waiting = self.processed..self.numbers().end;
            self.excluded.extend(waiting.filter(|&number| self.sent[number as usize] != "eu"));
        }
        self.catch_up().await?;
        self.store_bookmark().await?;
        self.processed = self.numbers().end;
        let statements = match self.history {
            History::Own | History::TakenOver => "",
            History::Pruned => {
                "DELETE FROM handstamp_inbox;
                 REPLACE INTO handstamp_sweeps (consumer, forgotten_before) SELECT id, unixepoch() - unixepoch('2020-01-01')
                 FROM handstamp_consumers"
            }
            History::Unknown => "UPDATE handstamp_queues SET bookmark = replace(bookmark, 'first_read', 'unknown')",
        };
        sqlx::raw_sql(statements).execute(&self.pool).await?;
        self.send().await
    }

    /// Starts a worker, and waits until it has started and recorded the queue.
    async fn start(&self) -> Result<Running> {
        sqlx::raw_sql("UPDATE handstamp_queues SET warnings = 'stale'").execute(&self.pool).await?;
        let running = Running::start(&self.pool, self.code, self.broker.read(self.reader)?);
        let recorded = "SELECT 1 FROM handstamp_queues WHERE warnings <> 'stale'";
        eventually(async || {
            Ok(running.task.is_finished()
                || (running.health.is_serving()
                    && sqlx::query(recorded).fetch_optional(&self.pool).await?.is_some()))
        })
        .await?;
        Ok(running)
    }

    /// Runs a worker until each event of its subjects has an effect.
    async fn catch_up(&self) -> Result<()> {
        let missing = async || {
            let effects = self.effects().await?;
            anyhow::Ok(self.wanted().filter(|number| !effects.contains(number)).collect::<Vec<_>>())
        };
        let result = self.start().await?.until(async || Ok(missing().await?.is_empty())).await;
        match result {
            Err(error) if !error.is::<WorkerError>() => {
                Err(error.context(format!("events were skipped: {:?}", missing().await?)))
            }
            result => result,
        }
    }

    async fn follow_remedy(&self, error: &str) -> Result<()> {
        let (_, rest) =
            error.split_once("`opt_start_seq: ").with_context(|| format!("no remedy: {error}"))?;
        let sequence: u32 = rest.split('`').next().unwrap_or_default().parse()?;
        self.broker.create_reader(self.reader, sequence - 1).await
    }

    /// Sends one event per subject. Every reader has the last one's.
    async fn send(&mut self) -> Result<()> {
        for subject in ["ch", "us", "eu"] {
            let number = self.numbers().end.to_string();
            let message = Message::builder()
                .header("event_id", &number)
                .header("subject", subject)
                .payload(&number)
                .build();
            self.broker.send(subject, message).await?;
            self.sent.push(subject);
        }
        Ok(())
    }

    fn numbers(&self) -> Range<u32> {
        0..self.sent.len().try_into().expect("few events")
    }

    fn wanted(&self) -> impl Iterator<Item = u32> {
        let is_read = |number: &u32| self.reader.subjects.contains(&self.sent[*number as usize]);
        self.numbers().filter(is_read).filter(|number| !self.excluded.contains(number))
    }

    async fn effects(&self) -> Result<Vec<u32>> {
        Ok(sqlx::query_scalar("SELECT number FROM effects ORDER BY 1").fetch_all(&self.pool).await?)
    }
}
