mod failures;
mod healing;
mod order;
mod relay;
mod replays;
pub mod shop;
