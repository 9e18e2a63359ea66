//! Processes of both versions run together under traffic, and are killed at random moments.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{ChildProcess, eventually, kafka_brokers, reached};
use tokio::process::Command;
use tokio::time::sleep;
use uuid::Uuid;

use super::{SOON, Shop, event};

const PARTITIONS: i32 = 3;
/// The producer resends only its most recent events, so older ids may be pruned.
const RESEND_WINDOW: usize = 40;

/// Names a program that replaces the hand-written predecessor, and takes the same arguments.
const OTHER_PREDECESSOR: &str = "PREDECESSOR_PROGRAM";

impl Shop {
    fn spawn(&self, version: &str) -> ChildProcess {
        let other = std::env::var(OTHER_PREDECESSOR).ok().filter(|_| version == "old");
        let mut command = Command::new(other.as_deref().unwrap_or(env!("CARGO_BIN_EXE_billing")));
        command.args([version, &self.database.url(), &kafka_brokers(), self.topic.name(), &self.group]);
        ChildProcess::spawn(command)
    }

    /// Kills a process within half a second, and starts it again.
    async fn crash(&self, process: &mut ChildProcess, version: &str) {
        sleep(Duration::from_millis(Uuid::now_v7().as_u64_pair().1 % 500)).await;
        process.kill_running().await.expect("the process runs");
        *process = self.spawn(version);
    }

    /// Waits until the groups with these suffixes have committed everything that the topic has now.
    async fn until_committed(&self, suffixes: &[&str]) {
        for partition in 0..PARTITIONS {
            let end = self.topic.end_offset(partition).await;
            for suffix in suffixes {
                let group = format!("{}{suffix}", self.group);
                eventually(SOON, async || {
                    reached(self.topic.committed_offset(&group, partition).await.unwrap_or(0).min(end), end)
                })
                .await;
            }
        }
    }
}

const OLD: &[&str] = &[""];
const NEW: &[&str] = &["-billing", "-counters"];

#[tokio::test]
async fn a_service_switches_rolls_back_and_switches_again_with_exact_totals() {
    let shop = Shop::new(PARTITIONS).await;
    let (sent, is_done) = (AtomicUsize::new(300), AtomicBool::new(false));
    shop.topic.produce_all((0..300).map(event)).await;
    let traffic = async {
        while !is_done.load(Ordering::Relaxed) {
            let next = sent.load(Ordering::Relaxed);
            shop.topic
                .produce_all([next, next + 1, next - 1, next + 2, next - RESEND_WINDOW].map(event))
                .await;
            sent.store(next + 3, Ordering::Relaxed);
            sleep(Duration::from_millis(100)).await;
        }
    };
    let steps = async {
        // Until the switch, the predecessor prunes what it has committed and nobody will resend.
        let mut old = shop.spawn("old");
        shop.until_committed(OLD).await;
        shop.prune(0..300 - RESEND_WINDOW).await;

        let mut new = [shop.spawn("switching"), shop.spawn("switching")];
        shop.crash(&mut new[0], "switching").await;
        shop.until_committed(NEW).await;
        shop.crash(&mut old, "old").await;
        shop.crash(&mut new[1], "switching").await;
        shop.until_committed(OLD).await;
        assert!(shop.follow_page("end-switch", "billing").await.refused().contains("still has"));
        old.kill().await;
        shop.until_committed(NEW).await;

        // The rollback lasts until the predecessor has committed events that handstamp has never seen.
        old = shop.spawn("old");
        shop.crash(&mut new[0], "switching").await;
        for process in &mut new {
            process.kill().await;
        }
        let stopped_at = sent.load(Ordering::Relaxed);
        shop.crash(&mut old, "old").await;
        eventually(SOON, async || reached((sent.load(Ordering::Relaxed) - stopped_at).min(100), 100)).await;
        shop.until_committed(OLD).await;

        new = [shop.spawn("switching"), shop.spawn("switching")];
        shop.until_committed(NEW).await;
        shop.crash(&mut new[1], "switching").await;
        old.kill().await;
        for consumer in ["billing", "counters"] {
            eventually(SOON, async || {
                let run = shop.follow_page("end-switch", consumer).await;
                ensure!(run.stdout.contains("has ended"), "{run:?}");
                Ok(())
            })
            .await;
        }
        let retained =
            "SELECT substr(message_id, 5)::int8 FROM processed_messages WHERE consumer = 'billing'";
        let retained: Vec<i64> = sqlx::query_scalar(retained).fetch_all(shop.database.pool()).await.unwrap();
        shop.execute("DROP TABLE processed_messages").await;
        // Some of these are in the inbox only because they were imported.
        shop.topic.produce_all(retained.into_iter().map(|number| event(number.try_into().unwrap()))).await;
        shop.until_committed(NEW).await;
        shop.crash(&mut new[0], "switching").await;
        shop.crash(&mut new[1], "new").await;
        shop.until_committed(NEW).await;
        is_done.store(true, Ordering::Relaxed);
        new
    };
    let ((), _running) = tokio::join!(traffic, Box::pin(steps));
    shop.until_committed(NEW).await;
    shop.assert_exact(sent.into_inner()).await;
    assert_eq!(shop.count("handstamp.dead_letters").await, 0);
}
