//! Runs the reads that fill a round, and keeps a relay's place in the outbox between rounds.

use super::{OutboxStore, READING, WaitingEvent};
use crate::db::{Syntax, Timed as _, floors, sql};
use crate::failure::Failure;
use handstamp_core::sink::KAFKA;
use handstamp_flow::Millis;
use handstamp_flow::poll::IdFloors;
use handstamp_flow::relay::{RelayRoundRobin, Round, RoundShape, Selection, ShardLimits};

/// A round takes up to 16 of Kafka's shards on PostgreSQL.
const SHARD_LIMITS: ShardLimits = ShardLimits { events: 1_000, bytes: 1 << 20, keys: 25 };
const POSTGRES_LIMITS: ShardLimits = ShardLimits { events: 2_000, bytes: 8 << 20, keys: 100 };
const SQLITE_LIMITS: ShardLimits = ShardLimits { events: 1_000, ..POSTGRES_LIMITS };

/// Where one relay's events start, and its place in the round-robin.
#[derive(Debug, Default)]
pub struct RelayPosition {
    floors: IdFloors,
    pub round_robin: RelayRoundRobin,
}

impl RelayPosition {
    /// Returns the lowest id that a round's events can have in each shard, or `None` if the outbox is known to be empty.
    pub(super) async fn locate<DB: OutboxStore>(
        &mut self,
        connection: &mut DB::Connection,
        destination: &str,
        round: &Round,
        now: Millis,
    ) -> sqlx::Result<Option<Vec<i64>>> {
        let table = if destination == KAFKA { "outbox" } else { "sink_outbox" };
        let floors = match DB::SYNTAX {
            Syntax::Postgres => {
                if !floors::of_outbox::<DB>(connection, destination, &mut self.floors, now).await? {
                    return Ok(None);
                }
                let (settled, epoch) = self.floors.settled();
                self.round_robin.settle(epoch.to_owned(), settled);
                self.floors.get()
            }
            Syntax::Sqlite => {
                // With one writer, ids commit in order.
                let last = sql("SELECT seq FROM sqlite_sequence WHERE name = 'handstamp_' || $1").bind(table);
                self.round_robin.settle(String::new(), last.fetch_optional(connection).await?.unwrap_or(0));
                &[0]
            }
        };
        if let Some(read) = self.round_robin.first_events(round, floors) {
            let events = DB::waiting_events(connection, destination, round, &read, 1).await?;
            self.round_robin.raise_floors(
                round,
                &read,
                &events.iter().map(WaitingEvent::row).collect::<Vec<_>>(),
            );
        }
        Ok(Some(self.round_robin.floors(round, floors)))
    }

    /// Reads a round's events from these locked shards. While they have only blocked events, it locks the next ones.
    pub(super) async fn select_from_any<DB: OutboxStore>(
        &mut self,
        connection: &mut DB::Connection,
        destination: &str,
        mut shards: Vec<i16>,
        round: &Round,
    ) -> Result<(Vec<WaitingEvent>, RoundShape), Failure> {
        let mut tried = Vec::new();
        loop {
            let selected = self.select::<DB>(connection, destination, Some(&shards), round).await?;
            if !selected.0.is_empty() {
                return Ok(selected);
            }
            tried.append(&mut shards);
            let (floors, first) =
                (self.round_robin.floors(round, self.floors.get()), self.round_robin.first_shard(round));
            let next =
                DB::lock_free_shards(connection, destination, round, &floors, first).timed::<DB>(READING);
            shards = next.await?.unwrap_or_default();
            shards.retain(|shard| !tried.contains(shard));
            if shards.is_empty() {
                return Ok(selected);
            }
        }
    }

    /// Reads a round's events from these locked shards, or from a leased destination.
    pub(super) async fn select<DB: OutboxStore>(
        &mut self,
        connection: &mut DB::Connection,
        destination: &str,
        shards: Option<&[i16]>,
        round: &Round,
    ) -> Result<(Vec<WaitingEvent>, RoundShape), Failure> {
        let limits = match (shards, DB::SYNTAX) {
            (Some(_), _) => SHARD_LIMITS,
            (None, Syntax::Postgres) => POSTGRES_LIMITS,
            (None, Syntax::Sqlite) => SQLITE_LIMITS,
        };
        let mut selection =
            Selection::new(&mut self.round_robin, round, shards.unwrap_or(&[0]), self.floors.get(), limits);
        let mut events = Vec::new();
        while let Some(read) = selection.next_read() {
            let found = DB::waiting_events(connection, destination, round, &read, limits.bytes);
            let found = found.timed::<DB>(READING).await?;
            let taken = selection.take(&found.iter().map(WaitingEvent::row).collect::<Vec<_>>());
            events.extend(
                found
                    .into_iter()
                    .zip(taken)
                    .filter_map(|(event, is_taken)| is_taken.then_some(event))
                    .enumerate(),
            );
        }
        // A sink that runs out of time leaves the end of the round, so the reads' events alternate.
        events.sort_by_key(|&(place, _)| place);
        Ok((events.into_iter().map(|(_, event)| event).collect(), selection.shape()))
    }
}
