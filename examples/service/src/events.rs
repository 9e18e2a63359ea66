//! The events of an order.

use handstamp::Record;
use serde::{Deserialize, Serialize};

pub const TOPIC: &str = "orders";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum OrderEvent {
    Placed { order_id: String, sku: String, quantity: i32 },
    Paid { order_id: String },
    Cancelled { order_id: String, sku: String, quantity: i32 },
}

impl OrderEvent {
    /// The order's id is the Kafka key, which keeps its events in order.
    pub fn record(&self, order_id: &str) -> serde_json::Result<Record> {
        Record::to(TOPIC).key(order_id).json(self)
    }
}
