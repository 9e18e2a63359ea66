mod failures;
mod order;
mod relay;
mod replays;
pub mod shop;
