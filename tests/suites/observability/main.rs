//! What operators see: metrics, health, spans, rules for alerts.

mod health;
mod metric_values;
mod no_broker;
mod once;
mod queues;
mod rules;
mod scene;
mod service;
mod spans;
mod traces;
mod webhooks;
