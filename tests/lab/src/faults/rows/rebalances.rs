use std::collections::VecDeque;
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
    id: "F5",
    what: "continual membership changes",
    asks: &[Ask::new(Fault::MembershipChanges, 40, 500)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: true },
    run: |trial| Box::pin(run(trial)),
};

/// How many members a group has at most.
const MOST: usize = 4;

/// Long enough that a member briefly starved of CPU is not evicted. Static members do not leave the group, so it waits
/// for their sessions to expire.
const SESSION: u32 = 6_000;

/// Runs one group per assignment strategy.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let setup = || Setup::default().rate(100);
    let strategy = |name: &str| setup().property("partition.assignment.strategy", name);
    let ways = [
        (strategy("range").session(SESSION), Post::dynamic as fn(String) -> Post),
        (strategy("cooperative-sticky").session(SESSION), Post::dynamic),
        (strategy("range"), Post::fixed),
        (setup().without_session().property("group.protocol", "consumer"), Post::dynamic),
    ];
    let groups = (0..).zip(ways).map(|(purpose, (setup, post))| storm(&trial, setup, post, purpose));
    try_join_all(groups).await?;
    Ok(())
}

async fn storm(trial: &Trial, setup: Setup, post: fn(String) -> Post, purpose: u64) -> Result<()> {
    let stage = trial.stage(setup).await?;
    let mut random = trial.random(purpose);
    let mut members = VecDeque::new();
    for number in 0.. {
        if members.len() >= 2 && !trial.wants(Fault::MembershipChanges) {
            break;
        }
        trial.injected(Fault::MembershipChanges);
        let seen = if members.len() < 2 || (members.len() < MOST && random.chance(500)) {
            members.push_back(join(&stage, post(format!("member-{number}"))).await?);
            true
        } else {
            match members.pop_front() {
                Some(oldest) => leave(&stage, oldest).await?,
                None => false,
            }
        };
        if seen {
            trial.observed(Fault::MembershipChanges);
        }
        sleep(Duration::from_millis(random.below(300))).await;
    }
    trial.close(stage, members.into()).await
}

/// Starts a member, and waits until it has processed records from a partition.
async fn join(stage: &Stage, post: Post) -> Result<Member> {
    let mut member = stage.enlist(&post);
    member.until_done(1).await?;
    Ok(member)
}

/// Stops a member, and waits until others read its partitions.
async fn leave(stage: &Stage, member: Member) -> Result<bool> {
    let (number, held) = (member.number(), stage.journal.held_by(member.number()));
    member.stop().await?;
    Ok(!held.is_empty() && stage.journal.until_read_elsewhere(number, &held).await)
}
