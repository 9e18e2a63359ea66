use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use handstamp_inbox::store::dead_letters::Selection;
use handstamp_inbox::store::replays;
use sqlx::{PgConnection, PgPool};
use tokio::time::{Instant, sleep};

use super::services::until_none;
use crate::faults::intruder::Intruder;
use crate::faults::ledger::index;
use crate::faults::member::{Member, PATIENCE};
use crate::faults::offsets::Offsets;
use crate::faults::progress;
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup, Stage};
use crate::faults::trial::Trial;
use handstamp_sim::random::Random;

pub const ROW: Row = Row {
    id: "F23",
    what: "pruning, dead-letter copies and replays under kills and rewinds",
    asks: &[
        Ask::new(Fault::Kills, 15, 120),
        Ask::new(Fault::WindowsPassed, 12, 100),
        Ask::new(Fault::OffsetsMovedBackAtRest, 32, 240),
        Ask::new(Fault::Replays, 100, 1_000),
    ],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Records per thousand that are parked and succeed on replay.
const RELENTING: u64 = 20;
/// A day longer than the window.
const PASSED: &str = "9 * 86400";
/// The longest rewind. It reaches records whose keys were pruned several windows ago.
const BACK: u64 = 400;

struct Scene {
    trial: Arc<Trial>,
    stage: Stage,
    intruder: Intruder,
    offsets: Offsets,
    random: Random,
}

async fn run(trial: Arc<Trial>) -> Result<()> {
    let stage = trial.stage(Setup::default().copying(0).kept(RELENTING)).await?;
    if let Some(copies) = &stage.copies {
        copies.topic().make(1).await;
    }
    let intruder = Intruder::join(trial.arena.kafka.brokers(), &stage.group).await?;
    let (offsets, random) = (stage.offsets(), trial.random(0));
    let mut scene = Scene { trial, stage, intruder, offsets, random };
    let posts = ["0", "1", "2"].map(Post::fixed);
    let mut members: Vec<_> = posts.iter().map(|post| scene.stage.enlist(post)).collect();
    let mut connection = scene.stage.connect().await?;
    while ROW.asks.iter().any(|ask| scene.trial.wants(ask.fault)) {
        ensure!(scene.stage.journal.until_applied(100).await, "the workers stopped applying records");
        request_replays(scene.stage.database.pool()).await?;
        scene.let_a_window_pass(&mut connection).await?;
        scene.kill_one(&mut connection, &mut members, &posts).await?;
        scene.until_forgotten(&mut connection).await?;
        if scene.random.chance(300) {
            try_join_all(members.drain(..).map(Member::kill)).await?;
            scene.move_back(&mut connection).await?;
            end_turns(&mut connection).await?;
            members = posts.iter().map(|post| scene.stage.enlist(post)).collect();
        }
        scene.trial.observed_in_all(Fault::Replays, replayed(&mut connection).await?);
    }
    let Scene { trial, stage, intruder, .. } = scene;
    intruder.leave().await;
    trial.close(stage, members).await
}

impl Scene {
    /// Ages all stored timestamps beyond the window, including the sweep lease.
    async fn let_a_window_pass(&self, connection: &mut PgConnection) -> Result<()> {
        self.trial.injected(Fault::WindowsPassed);
        let statements = [
            format!("UPDATE handstamp.inbox SET at = at - {PASSED}"),
            format!(
                "UPDATE handstamp.caught_up SET caught_up_at = caught_up_at - {PASSED}, mark_at = mark_at - {PASSED}"
            ),
            format!(
                "UPDATE handstamp.sweeps SET oldest = oldest - {PASSED}, held_until = held_until - {PASSED},
                        forgotten_before = forgotten_before - {PASSED}, swept_at = swept_at - {PASSED}"
            ),
        ];
        // Workers claim keys and take sweep leases concurrently, so one side may be aborted.
        let deadline = Instant::now() + PATIENCE;
        while let Err(error) = in_one(connection, &statements).await {
            ensure!(Instant::now() < deadline, "failed to age the keys: {error}");
        }
        Ok(())
    }

    /// Kills a process, and starts another one in its place.
    async fn kill_one(
        &mut self,
        connection: &mut PgConnection,
        members: &mut Vec<Member>,
        posts: &[Post],
    ) -> Result<()> {
        sleep(Duration::from_millis(self.random.below(300))).await;
        self.trial.injected(Fault::Kills);
        let victim = self.random.index(members.len());
        if members.remove(victim).kill().await? {
            self.trial.observed(Fault::Kills);
        }
        end_turns(connection).await?;
        members.insert(victim, self.stage.enlist(&posts[victim]));
        Ok(())
    }

    /// Waits until all keys older than the window are pruned.
    async fn until_forgotten(&self, connection: &mut PgConnection) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let old: i64 = sqlx::query_scalar(
                "SELECT count(*) FROM handstamp.inbox
                 WHERE at < extract(epoch FROM now()) - 1577836800 - 8 * 86400",
            )
            .fetch_one(&mut *connection)
            .await?;
            if old == 0 {
                self.trial.observed(Fault::WindowsPassed);
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{old} keys outlived the retention window");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Rewinds every partition while no worker runs. The keys of the reread records have been pruned.
    async fn move_back(&mut self, connection: &mut PgConnection) -> Result<()> {
        let stored = progress::settled(connection).await?;
        let away = self.stage.look_away().await;
        let mut back = |next: i64| {
            let most = u64::try_from(next).unwrap_or(0).min(BACK);
            next - i64::try_from(self.random.below(most.max(1))).expect("offsets fit")
        };
        let moved: Vec<_> = (0..).zip(&stored).map(|(at, next)| (at, back(*next))).collect();
        self.intruder.commit(self.stage.topic.name(), &moved).await?;
        let seen = self.offsets.committed().await?;
        for (partition, next) in moved {
            self.trial.injected(Fault::OffsetsMovedBackAtRest);
            if seen[index(partition)] == Some(next) && next < stored[index(partition)] {
                self.trial.observed(Fault::OffsetsMovedBackAtRest);
            }
        }
        drop(away);
        Ok(())
    }
}

async fn in_one(connection: &mut PgConnection, statements: &[String]) -> sqlx::Result<()> {
    let mut transaction = sqlx::Connection::begin(connection).await?;
    for statement in statements {
        sqlx::query(sqlx::AssertSqlSafe(statement.clone())).execute(&mut *transaction).await?;
    }
    transaction.commit().await
}

/// Expires the sweep leases, as if two minutes had passed.
async fn end_turns(connection: &mut PgConnection) -> Result<()> {
    sqlx::query("UPDATE handstamp.sweeps SET held_until = 0").execute(connection).await?;
    Ok(())
}

/// Requests a replay of every open dead letter. One that fails blocks the later ones with its order key.
async fn request_replays(pool: &PgPool) -> Result<()> {
    replays::request(pool, &Selection::default()).await.map_err(|failure| anyhow::anyhow!("{failure}"))?;
    Ok(())
}

async fn replayed(connection: &mut PgConnection) -> Result<u64> {
    let count: i64 =
        sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters WHERE outcome = 'replayed'")
            .fetch_one(connection)
            .await?;
    Ok(u64::try_from(count)?)
}

/// Replays until no dead letter is open. On timeout, reports what remains. A blocked message may have to fail once
/// first.
pub async fn replay_all(pool: &PgPool) -> Result<Result<(), String>> {
    const OPEN: &str = "SELECT count(*) FROM handstamp.dead_letters WHERE closed_at IS NULL";
    let requests = async {
        loop {
            request_replays(pool).await?;
            sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        left = until_none(pool, OPEN, "dead letters that could be replayed are open") => left,
        failed = requests => failed,
    }
}
