//! The Amazon SQS source and sink, and the SNS sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod client;
mod delivery;
mod queue;
mod receive;
mod sink;
#[cfg(feature = "sns")]
mod sns;
mod source;

pub use sink::SqsSink;
pub use source::Sqs;
pub use {aws_config, aws_sdk_sqs};
#[cfg(feature = "sns")]
pub use {aws_sdk_sns, sns::SnsSink};
