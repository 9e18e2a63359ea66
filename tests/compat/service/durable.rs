//! A folder stream whose groups each have their own bookmark, like JetStream's durables.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use handstamp::Source;
use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};

use crate::build_label;
use crate::stream::FolderStream;

/// Every other group replaces the group `retired`.
pub struct FolderDurable {
    group: String,
    stream: FolderStream,
}

impl FolderDurable {
    pub fn new(broker: &str, name: &'static str, group: &str) -> Self {
        Self { group: group.to_owned(), stream: FolderStream::new(broker, name) }
    }
}

#[async_trait]
impl Source for FolderDurable {
    type Receipt = PathBuf;

    fn name(&self) -> String {
        self.stream.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        let mut terms = self.stream.open(demand).await?;
        terms.group = Some(self.group.clone());
        terms.bookmark_per_group = true;
        if self.group != "retired" {
            terms.replaced_groups.push("retired".to_owned());
        }
        Ok(terms)
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<PathBuf>>, SourceError> {
        self.stream.receive(room, wait).await
    }

    async fn settle(&self, receipts: &[&PathBuf], how: Settle) -> Vec<Settled> {
        self.stream.settle(receipts, how).await
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        let now = SystemTime::now();
        Ok((self.stream.backlog().await?.messages == Some(0)).then_some(now))
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        let mut backlog = self.stream.backlog().await?;
        backlog.bookmark = Some(format!("{} in {}", build_label(), self.group));
        Ok(backlog)
    }
}
