//! Spawns every task as one type.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// Spawns a task. `tokio::spawn` instantiates about 20 kB for each type of future, and so does `JoinSet::spawn`: box its
/// futures too.
pub fn spawn_boxed(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn(Box::pin(task))
}

fn spawn(task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::spawn(task)
}
