//! Runs the reads that fill a round, and keeps a relay's place in the outbox between rounds.

use super::OutboxStore;
use crate::db::{FromRow, Syntax, floors};
use handstamp_core::sink::KAFKA;
use handstamp_flow::Millis;
use handstamp_flow::poll::IdFloors;
use handstamp_flow::relay::{EventRow, OutboxKey, Read, RelayRoundRobin, Round, RoundShape, Selection};

/// Where one relay's events start, and its place in the round-robin.
#[derive(Debug, Default)]
pub struct RelayPosition {
    floors: IdFloors,
    pub round_robin: RelayRoundRobin,
}

/// Only Kafka's outbox on PostgreSQL has shards. Any other counts as shard 0.
pub(super) fn has_shards<DB: OutboxStore>(destination: &str) -> bool {
    destination == KAFKA && DB::WRITERS > 1
}

impl RelayPosition {
    /// Returns the shards that have events for a round, in the order of locking, and the suspect to probe. Needs no lock.
    pub(super) async fn locate<DB: OutboxStore>(
        &mut self,
        connection: &mut DB::Connection,
        destination: &str,
        round: &Round,
        now: Millis,
    ) -> sqlx::Result<(Vec<i16>, Option<EventRow>)> {
        let table = if destination == KAFKA { "outbox" } else { "sink_outbox" };
        match DB::SYNTAX {
            Syntax::Postgres => drop(floors::observe::<DB>(connection, table, &mut self.floors, now).await?),
            Syntax::Sqlite => {}
        }
        let mut reader = Reader::<DB> { connection, destination, round, floors: self.floors.get() };
        let all = 0..if has_shards::<DB>(destination) { 64 } else { 1 };
        let firsts: Vec<EventRow> = reader.run(Read::oldest(all.clone(), 1)).await?;
        let (mut shards, read) = self.round_robin.ready_shards(round, &firsts);
        shards.extend(reader.run::<OutboxKey>(read).await?.iter().map(|key| key.shard));
        self.round_robin.sort_shards(round, &mut shards);
        let (suspects, mut probe) = (&mut self.round_robin.suspects, None);
        while probe.is_none()
            && let Some((id, read)) = suspects.next(round)
        {
            probe = suspects.confirm(id, reader.run(read).await?.pop());
        }
        let first_id = |shard| firsts.iter().find(|row| row.key.shard == shard).map(|row| row.id);
        self.floors.raise(&all.map(first_id).collect::<Vec<_>>());
        Ok((shards, probe))
    }

    /// Chooses a round's events from these locked shards.
    pub(super) async fn select<DB: OutboxStore>(
        &mut self,
        connection: &mut DB::Connection,
        destination: &str,
        round: &Round,
        shards: &[i16],
    ) -> sqlx::Result<(Vec<EventRow>, RoundShape)> {
        // Deleting a round's events takes SQLite's only write lock.
        let max_per_shard = if DB::WRITERS == 1 { 1_000 } else { 2_000 };
        let mut reader = Reader::<DB> { connection, destination, round, floors: self.floors.get() };
        let (mut selection, read) = Selection::new(&mut self.round_robin, round, shards, max_per_shard);
        let oldest = reader.run(read).await?;
        let topics = reader.run(selection.topics(oldest)).await?;
        let keys = reader.run(selection.keys(&topics)).await?;
        let events = reader.run(selection.events(&keys)).await?;
        Ok(selection.finish(events))
    }
}

struct Reader<'a, DB: OutboxStore> {
    connection: &'a mut DB::Connection,
    destination: &'a str,
    round: &'a Round,
    floors: &'a [i64],
}

impl<DB: OutboxStore> Reader<'_, DB> {
    async fn run<T: FromRow + Send>(&mut self, read: Read) -> sqlx::Result<Vec<T>> {
        if read.parts.is_empty() {
            return Ok(Vec::new());
        }
        DB::read_outbox(self.connection, self.destination, self.round, &read, self.floors).await
    }
}
