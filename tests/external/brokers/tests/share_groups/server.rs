//! Kafka nodes that a test has to itself.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

pub struct Server {
    state: TempDir,
    flags: &'static [&'static str],
    variables: Vec<(&'static str, String)>,
}

impl Server {
    /// Starts a node with these flags and variables of `tests/services`.
    pub fn start(flags: &'static [&'static str], variables: Vec<(&'static str, String)>) -> Result<Self> {
        let server = Self { state: tempfile::tempdir()?, flags, variables };
        server.run(&["up"])?;
        Ok(server)
    }

    /// Returns a variable that a client of the node needs.
    pub fn variable(&self, name: &str) -> Result<String> {
        let (lines, prefix) = (self.run(&["env"])?, format!("export {name}="));
        Ok(lines.lines().find_map(|line| line.strip_prefix(&prefix)).context("no such variable")?.to_owned())
    }

    /// Returns the first log segment of a topic's partition 0.
    pub fn first_segment(&self, topic: &str) -> std::path::PathBuf {
        self.state.path().join(format!("kafka/data/{topic}-0/{:020}.log", 0))
    }

    pub fn run(&self, command: &[&str]) -> Result<String> {
        let output = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../services"))
            .args([self.flags, &["--only", "kafka"], command].concat())
            .env("SERVICES_DIR", self.state.path())
            .env("SERVICES_SOURCE", "local")
            .envs(self.variables.iter().cloned())
            .env_remove("KAFKA_BROKERS")
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.run(&["purge"]) {
            eprintln!("{error}");
        }
    }
}
