//! What operators see: metrics, health, spans, rules for alerts.

mod figures;
mod health;
mod queues;
mod rules;
mod scene;
mod service;
mod spans;
mod traces;
mod webhooks;
