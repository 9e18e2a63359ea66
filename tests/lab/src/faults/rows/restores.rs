use std::sync::Arc;

use anyhow::{Result, ensure};
use sqlx::PgConnection;

use crate::faults::member::{Member, until_reading};
use crate::faults::offsets::Offsets;
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup, Stage};
use crate::faults::trial::Trial;

pub const ROW: Row = Row {
    id: "F18",
    what: "PostgreSQL restored to an older state",
    asks: &[Ask::new(Fault::DatabaseRestores, 3, 15)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Runs three members under load on each of two stages. After each restore, one member is restarted and has only the
/// stored state, while the others remember their acknowledged commits. The second stage uses `order = key`, so its
/// progress rows hold out-of-order offsets. The restore affects the whole server, which is safe because scenarios run
/// sequentially.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let stages = tokio::try_join!(trial.stage(Setup::default()), trial.stage(Setup::default().keyed()))?;
    let mut casts = [Cast::new(stages.0), Cast::new(stages.1)];
    let mut random = trial.random(0);
    let postgres = &trial.arena.postgres;
    let mut has_snapshot = false;
    while trial.wants(Fault::DatabaseRestores) {
        for Cast { members, .. } in &mut casts {
            until_reading(members).await?;
        }
        until_applied(&casts, 100).await?;
        // Otherwise reuse the much older snapshot of an earlier round.
        if !has_snapshot || random.chance(500) {
            postgres.stop().await;
            postgres.snapshot().await;
            postgres.start().await;
            has_snapshot = true;
        }
        for Cast { stage, .. } in &casts {
            let mut connection = stage.connect().await?;
            sqlx::query("CREATE TABLE newer_than_the_snapshot ()").execute(&mut connection).await?;
        }
        // The restore will undo everything applied from here on.
        until_applied(&casts, random.between(100, 400)).await?;
        let away = (casts[0].stage.look_away().await, casts[1].stage.look_away().await);
        trial.injected(Fault::DatabaseRestores);
        postgres.stop().await;
        let victim = random.index(POSTS.len());
        for Cast { stage, members, .. } in &mut casts {
            stage.journal.strike_all();
            members.remove(victim).kill().await?;
        }
        postgres.restore().await;
        postgres.start().await;
        let mut older = true;
        for Cast { stage, offsets, members } in &mut casts {
            members.insert(victim, stage.enlist(&Post::fixed(POSTS[victim])));
            let mut connection = stage.connect().await?;
            older &= is_older(&mut connection).await?;
            if !offsets.until_not_ahead(&mut connection).await? {
                trial.blame("Kafka's offsets stayed ahead of the database");
            }
        }
        if older {
            trial.observed(Fault::DatabaseRestores);
        }
        drop(away);
    }
    for Cast { stage, members, .. } in casts {
        trial.close(stage, members).await?;
    }
    Ok(())
}

const POSTS: [&str; 3] = ["0", "1", "2"];

/// A stage and its members, by post.
struct Cast {
    stage: Stage,
    offsets: Offsets,
    members: Vec<Member>,
}

impl Cast {
    fn new(stage: Stage) -> Self {
        let members = POSTS.map(|post| stage.enlist(&Post::fixed(post))).into();
        Self { offsets: stage.offsets(), stage, members }
    }
}

async fn until_applied(casts: &[Cast], more: u64) -> Result<()> {
    for Cast { stage, .. } in casts {
        ensure!(stage.journal.until_applied(more).await, "the workers stopped applying records");
    }
    Ok(())
}

/// Returns whether the changes made after the snapshot are gone.
async fn is_older(connection: &mut PgConnection) -> Result<bool> {
    Ok(sqlx::query_scalar("SELECT to_regclass('newer_than_the_snapshot') IS NULL")
        .fetch_one(connection)
        .await?)
}
