//! The consumer loop for sources that settle single messages: queue brokers, and the messages waiting in the database.

mod batch;
mod broker;
mod driver;
mod erased;
mod feed;
mod monitor;
mod recovery;
mod reread;
mod start_gate;
mod terms;
mod waiting;

pub(crate) use broker::BrokerFeed;
pub(crate) use driver::run;
#[cfg(all(feature = "testing", feature = "sqlite"))]
pub(crate) use erased::AnyReceipt;
pub(crate) use erased::{AnySource, erase};
pub(crate) use feed::Feed;
pub(crate) use monitor::QueueMonitor;
pub(crate) use terms::check_handler;
pub(crate) use waiting::WaitingFeed;
