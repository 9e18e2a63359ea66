//! The broker under test. RabbitMQ is a private cluster of three nodes.

use std::path::PathBuf;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use handstamp_tests::{PrivateRabbitMq, Proxy};

use crate::benchmarks::queues::program;
use crate::services;

const HOST: &str = "127.0.0.1";

pub struct Broker {
    pub name: String,
    pub program: PathBuf,
    /// The variables that name the server. The first has the address that a proxy replaces.
    pub server: Vec<(&'static str, String)>,
    /// The nodes to which no client connects.
    majority: Vec<PrivateRabbitMq>,
    _first: Option<PrivateRabbitMq>,
}

impl Broker {
    pub async fn launch(name: &str) -> Result<Self> {
        let shared: &[&str] = if name == "rabbitmq" { &[] } else { &[name] };
        services::require_for(shared)?;
        let (program, variable) =
            (program::for_kills()?, services::address_variable(name).context("no such source")?);
        let (mut server, mut majority, mut first) = (Vec::new(), Vec::new(), None);
        if shared.is_empty() {
            let node = first.insert(PrivateRabbitMq::launch().await);
            for variable in [variable, "RABBITMQ_MANAGEMENT_URL"] {
                server.push((variable, node.variable(variable).await));
            }
            for _ in 0..2 {
                majority.push(PrivateRabbitMq::joining(port(&server[0].1)?).await);
            }
        } else {
            server.push((variable, std::env::var(variable)?));
        }
        Ok(Self { name: name.to_owned(), program, server, majority, _first: first })
    }

    pub fn is_cluster(&self) -> bool {
        !self.majority.is_empty()
    }

    /// Returns a proxy for the server, and the variables that make a client use it.
    pub async fn link(&self) -> Result<(Proxy, Vec<(&'static str, String)>)> {
        let (link, mut server) = (Proxy::listen().await, self.server.clone());
        let port = port(&server[0].1)?;
        link.redirect_to(HOST, port);
        server[0].1 = server[0].1.replace(&format!("{HOST}:{port}"), &format!("{HOST}:{}", link.port()));
        Ok((link, server))
    }

    pub async fn kill_majority(&self) {
        join_all(self.majority.iter().map(PrivateRabbitMq::kill)).await;
    }

    pub async fn restore_majority(&self) {
        join_all(self.majority.iter().map(PrivateRabbitMq::start)).await;
    }
}

fn port(address: &str) -> Result<u16> {
    let (_, rest) =
        address.split_once(&format!("{HOST}:")).context("the soak test needs a broker on 127.0.0.1")?;
    Ok(rest.split('/').next().unwrap_or(rest).parse()?)
}
