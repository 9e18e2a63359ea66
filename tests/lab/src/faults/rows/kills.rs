use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::faults::member::Member;
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup, Stage};
use crate::faults::trial::Trial;

pub const ROW: Row = Row {
    id: "F1",
    what: "hard kills at random moments",
    asks: &[Ask::new(Fault::Kills, 150, 1_500)],
    expects: Expects { duplicates: true, takeovers: true, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// On one stage, a killed process returns immediately as the same static member. On the other, which uses `order =
/// key`, the group must detect the failure and the survivors take over.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let (fixed, moving) = tokio::try_join!(
        trial.stage(Setup::default()),
        trial.stage(Setup::default().session(1_000).keyed())
    )?;
    let posts = |post: fn(String) -> Post, count: usize| -> Vec<Post> {
        (0..count).map(|number| post(number.to_string())).collect()
    };
    let (survivors, others) = tokio::try_join!(
        kill_all(&trial, &fixed, posts(Post::fixed, 4)),
        kill_all(&trial, &moving, posts(Post::dynamic, 3)),
    )?;
    tokio::try_join!(trial.close(fixed, survivors), trial.close(moving, others))?;
    Ok(())
}

pub const TOGETHER: Row = Row {
    id: "F27",
    what: "hard kills with Vec and Effects handlers",
    asks: &[Ask::new(Fault::Kills, 60, 600)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run_together(trial)),
};

async fn run_together(trial: Arc<Trial>) -> Result<()> {
    let (together, recorded) = tokio::try_join!(
        trial.stage(Setup::default().rate(500).together()),
        trial.stage(Setup::default().rate(500).recorded())
    )?;
    let posts = || ["0", "1"].map(Post::fixed).into();
    let (some, others) =
        tokio::try_join!(kill_all(&trial, &together, posts()), kill_all(&trial, &recorded, posts()))?;
    tokio::try_join!(trial.close(together, some), trial.close(recorded, others))?;
    Ok(())
}

/// Kills the processes on these posts until there are enough kills. Returns the survivors.
pub async fn kill_all(trial: &Trial, stage: &Stage, posts: Vec<Post>) -> Result<Vec<Member>> {
    try_join_all((0..).zip(posts).map(|(purpose, post)| kill_one(trial, stage, post, purpose))).await
}

/// Repeatedly kills and restarts the process on one post. Returns the survivor.
async fn kill_one(trial: &Trial, stage: &Stage, post: Post, purpose: u64) -> Result<Member> {
    let mut random = trial.random(purpose);
    loop {
        let mut member = stage.enlist(&post);
        if !trial.wants(Fault::Kills) {
            return Ok(member);
        }
        member.until_done(1).await?;
        sleep(Duration::from_millis(random.below(500))).await;
        trial.injected(Fault::Kills);
        if member.kill().await? {
            trial.observed(Fault::Kills);
        }
    }
}
