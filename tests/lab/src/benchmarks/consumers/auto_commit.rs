use anyhow::Result;

use super::Task;
use super::plain::{self, Offsets};

/// Auto-commit, one message at a time. The client commits every delivered message at its next commit, every five
/// seconds.
pub async fn run(task: &Task) -> Result<()> {
    let consumer = plain::join(task, Offsets::Automatic)?;
    loop {
        let message = plain::next(task, &consumer).await;
        plain::apply(task, &message).await?;
    }
}
