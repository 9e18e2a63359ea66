//! The folder that stands in for a queue broker. `service/broker.rs` is its client.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::ensure;
use handstamp_tests::eventually;
use serde_json::Value;
use tempfile::TempDir;

use super::TIMEOUT;

/// Each queue is named after the consumer that reads it.
const QUEUES: [&str; 7] = ["payments", "transfers", "exports", "deposits", "parcels", "readings", "appeals"];

pub struct Broker {
    folder: TempDir,
    published: AtomicU32,
}

impl Broker {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        for queue in QUEUES {
            fs::create_dir(folder.path().join(queue)).expect("create a queue");
        }
        Self { folder, published: AtomicU32::new(0) }
    }

    pub fn path(&self) -> &str {
        self.folder.path().to_str().expect("the path is UTF-8")
    }

    pub fn publish(&self, queue: &str, message: &Value) {
        let (folder, number) = (self.folder.path(), self.published.fetch_add(1, Ordering::Relaxed));
        // The rename keeps a worker from reading half a file.
        let draft = folder.join("draft");
        fs::write(&draft, message.to_string()).expect("write the message");
        fs::rename(draft, folder.join(queue).join(format!("{number:010}"))).expect("publish the message");
    }

    pub async fn wait_until_acknowledged(&self) {
        eventually(TIMEOUT, async || {
            for queue in QUEUES {
                let waiting = fs::read_dir(self.folder.path().join(queue))?.count();
                ensure!(waiting == 0, "{queue} has {waiting} unacknowledged messages");
            }
            Ok(())
        })
        .await;
    }

    /// Returns what the first worker to open a stream asked of it.
    pub async fn demand(&self, stream: &str) -> Value {
        let file = self.folder.path().join(format!("{stream}.demand"));
        eventually(TIMEOUT, async || Ok(serde_json::from_slice(&fs::read(&file)?)?)).await
    }

    /// Returns the events that the sink acknowledged, in order.
    pub fn sent(&self) -> Vec<Value> {
        let lines = fs::read_to_string(Path::new(self.path()).join("sent")).unwrap_or_default();
        lines.lines().map(|line| serde_json::from_str(line).expect("an event is JSON")).collect()
    }
}
