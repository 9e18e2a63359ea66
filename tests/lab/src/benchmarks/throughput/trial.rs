use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::super::consumers::{Consumer, Loop, Measurements};
use super::super::database::BenchDatabase;
use super::super::feed::Feed;
use super::super::group::Group;
use super::super::launch::{Launch, until_finished};
use super::delay::database_url;
use super::spring;
use super::variant::{Program, Variant};

/// As many as there are partitions.
pub const LANES: &str = "--lanes=6";
/// Includes Spring's warm-up.
const STARTED_WITHIN: Duration = Duration::from_mins(4);
/// How long a consumer may take: 20 messages a second.
const SLOWEST: Duration = Duration::from_millis(50);
/// How long offsets may take to be committed after the last message.
const COMMITTED_WITHIN: Duration = Duration::from_secs(15);

/// The verified results of a run.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Trial {
    pub round: u64,
    pub messages: u64,
    pub transactions: u64,
    #[serde(flatten)]
    pub reading: Measurements,
}

impl Trial {
    #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
    pub fn messages_per_transaction(&self) -> f64 {
        self.messages as f64 / self.transactions as f64
    }

    #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
    pub fn messages_per_second(&self) -> f64 {
        self.messages as f64 / self.reading.seconds()
    }
}

/// Has one consumer read a whole topic, with its own group and database.
pub async fn run(variant: &Variant, feed: &Feed, spring: Option<&Path>, round: u64) -> Result<Trial> {
    let mut bench_db = BenchDatabase::open().await?;
    bench_db.require_durability().await?;
    bench_db.checkpoint().await?;
    let (messages, group) = (feed.records(), handstamp_tests::unique("group"));
    let database = database_url(bench_db.options(), variant.link_ms)?;
    let (member, reads_kafka, retained) = match variant.program {
        Program::Lab(consumer) => {
            let mut options = options(consumer, messages);
            options[0] = format!("--lanes={}", variant.connections);
            let launch =
                Launch { consumer, topic: feed.topic().to_owned(), group: group.clone(), database, options };
            let handwritten_loop = consumer.handwritten_loop();
            (
                launch.start()?,
                !consumer.feeds_itself() && handwritten_loop.is_none_or(Loop::reads_kafka),
                consumer.feeds_itself()
                    || consumer.handling().is_some()
                    || handwritten_loop.is_some_and(Loop::has_inbox),
            )
        }
        Program::Spring(listener) => {
            let jar = spring.context("this variant needs --spring")?;
            (spring::start(jar, listener, variant.connections, (feed, &group), &database)?, true, true)
        }
    };
    let reading = until_finished(&member, STARTED_WITHIN + SLOWEST * u32::try_from(messages)?).await?;
    if reads_kafka {
        all_committed(&group, feed).await?;
    }
    member.stop().await;
    if let Some(wrong) = bench_db.balance(feed.produced(), retained).await? {
        bail!(wrong);
    }
    Ok(Trial { round, messages, transactions: bench_db.transactions().await?, reading })
}

/// Returns the arguments for a consumer that reads this many messages.
pub fn options(consumer: Consumer, messages: u64) -> Vec<String> {
    let mut options = vec![LANES.to_owned(), format!("--until={messages}")];
    if consumer.handling().is_none() {
        // The default of five seconds would delay the end of each run.
        options.push("--property=auto.commit.interval.ms=1000".to_owned());
    }
    options
}

async fn all_committed(group: &str, feed: &Feed) -> Result<()> {
    let (group, deadline) = (Group::of(group, feed.topic())?, Instant::now() + COMMITTED_WITHIN);
    loop {
        let committed = group.committed().await?;
        if committed == Some(feed.records()) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "committed offsets cover {committed:?} of {} messages {COMMITTED_WITHIN:?} after the last was applied",
            feed.records()
        );
        sleep(Duration::from_millis(50)).await;
    }
}
