//! A folder queue with a consumer group, a bookmark and a delivery limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use handstamp::Source;
use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use serde_json::json;

use crate::broker::FolderQueue;
use crate::build_label;

/// It does not count deliveries, so the worker rescues every redelivered message.
pub struct FolderStream {
    name: &'static str,
    folder: PathBuf,
    queue: FolderQueue,
}

impl FolderStream {
    pub fn new(broker: &str, name: &'static str) -> Self {
        Self { name, folder: Path::new(broker).join(name), queue: FolderQueue::new(broker, name) }
    }
}

#[async_trait]
impl Source for FolderStream {
    type Receipt = PathBuf;

    fn name(&self) -> String {
        format!("stream:{}", self.name)
    }

    /// Saves the first demand, for the tests to read.
    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        let file = self.folder.with_extension("demand");
        if !file.exists() {
            let resumed = json!({ "group": demand.group, "bookmark": demand.bookmark });
            fs::write(file, resumed.to_string()).map_err(SourceError::unavailable)?;
        }
        let mut terms = self.queue.open(demand).await?;
        terms.server = "host:1".into();
        terms.group = Some("readers".into());
        terms.delivery_limit = Some(10);
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<PathBuf>>, SourceError> {
        self.queue.receive(room, wait).await
    }

    async fn settle(&self, receipts: &[&PathBuf], how: Settle) -> Vec<Settled> {
        self.queue.settle(receipts, how).await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let mut backlog = Backlog::default();
        backlog.messages = Some(fs::read_dir(&self.folder).map_err(SourceError::unavailable)?.count() as u64);
        // The count includes the messages that a worker holds.
        backlog.is_approximate = true;
        backlog.bookmark = Some(build_label());
        Ok(backlog)
    }
}
