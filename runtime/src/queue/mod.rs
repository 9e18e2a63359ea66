//! The consumer loop for sources that settle single messages: queue brokers, and the messages waiting in the database.

mod batch;
mod broker;
mod driver;
mod erased;
mod feed;
mod held;
mod monitor;
mod reread;
mod start_gate;
mod terms;

pub(crate) use broker::BrokerFeed;
pub(crate) use driver::run;
#[cfg(all(feature = "testing", feature = "sqlite"))]
pub(crate) use erased::AnyReceipt;
pub(crate) use erased::{AnySource, erase};
pub(crate) use feed::Feed;
pub(crate) use held::HeldFeed;
pub(crate) use monitor::QueueMonitor;
pub(crate) use terms::check_handler;
