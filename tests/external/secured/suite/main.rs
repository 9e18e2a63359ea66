//! Tests against Kafka with TLS, SASL and minimal ACLs, and PostgreSQL with TLS only.
#![allow(clippy::unwrap_used, reason = "fixtures panic, as tests do")]

mod acls;
mod cli;
mod commands;
mod exit;
mod fixture;
mod logins;
mod readme;
mod servers;
mod tokens;
