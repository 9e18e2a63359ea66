//! A private NATS server, which a test may configure and kill.

use std::process::Command;

use anyhow::{Context, Result, ensure};

pub struct Node {
    state: tempfile::TempDir,
    /// A variable of `tests/services`, and its value.
    setting: (&'static str, String),
    pub port: String,
}

impl Node {
    pub fn start(variable: &'static str, value: &str) -> Result<Self> {
        let setting = (variable, value.to_owned());
        let mut node = Self { state: tempfile::tempdir()?, setting, port: String::new() };
        node.run("up")?;
        let status = node.run("status")?;
        status.trim().rsplit(':').next().context("no port")?.clone_into(&mut node.port);
        Ok(node)
    }

    /// Restarts the server with another value of its variable.
    pub fn restart_with(&mut self, value: &str) -> Result<()> {
        self.run("stop")?;
        value.clone_into(&mut self.setting.1);
        self.run("up").map(drop)
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub fn run(&self, command: &str) -> Result<String> {
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../services"))
            .args(["--only", "nats", command])
            .env("SERVICES_DIR", self.state.path())
            .env(self.setting.0, &self.setting.1)
            .env_remove("NATS_URL")
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.run("purge") {
            eprintln!("{error}");
        }
    }
}
