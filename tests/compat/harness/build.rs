//! Runs the binaries of a release or of the current version.

use std::path::{Path, PathBuf};

use anyhow::Context;
use handstamp_tests::{ChildProcess, Signal, TestTopic, eventually};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::TIMEOUT;
use super::broker::Broker;
use super::database::Database;

#[derive(Clone, Copy, Debug)]
pub enum Build {
    /// The release that wrote a fixture. The scripts name the folder of its binaries in `RELEASED_BINARIES`.
    Released,
    Current,
}

impl Build {
    /// The value that this build writes to `applied.build`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Released => "handstamp-compat-released",
            Self::Current => "handstamp-compat",
        }
    }

    fn binary(self, name: &str) -> PathBuf {
        match self {
            Self::Released => {
                let folder = std::env::var_os("RELEASED_BINARIES");
                Path::new(&folder.expect("run `record-release` or `rolling-upgrade`")).join(name)
            }
            Self::Current => handstamp_tests::binary(name),
        }
    }

    /// The CLI with whitespace-separated arguments, and no servers inherited from the environment.
    pub fn cli(self, arguments: &str) -> Command {
        let mut command = Command::new(self.binary("handstamp"));
        command.args(arguments.split_whitespace()).env_remove("DATABASE_URL").env_remove("KAFKA_BROKERS");
        command
    }

    pub fn cli_on(self, database: &Database, arguments: &str) -> Command {
        let mut command = self.cli(arguments);
        command.args(["--database", &database.url()]);
        command
    }

    pub async fn cli_json(self, database: &Database, arguments: &str) -> Value {
        let output = run(self.cli_on(database, &format!("{arguments} --json"))).await;
        serde_json::from_str(&output).expect("JSON output")
    }

    pub fn service(self, database: &Database, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.binary("compat-service"));
        command.args(arguments).env("DATABASE_URL", database.url()).env("COMPAT_BUILD", self.label());
        command
    }

    pub async fn migrate(self, database: &Database) {
        run(self.service(database, &["migrate"])).await;
    }

    /// Applies one message and returns its disposition.
    pub async fn apply(self, database: &Database, consumer: &str, message: &Value) -> String {
        run(self.service(database, &["apply", consumer, &message.to_string()])).await
    }

    /// Submits jobs, given a consumer, ids and an optional job key. Returns `accepted` or `refused`.
    pub async fn submit_to(self, database: &Database, arguments: &[&str]) -> String {
        run(self.service(database, &[&["submit-to"], arguments].concat())).await
    }

    pub async fn worker(self, database: &Database, topic: &TestTopic) -> Server {
        Server::start(self.service(database, &["worker", topic.name()])).await
    }

    pub async fn queue_worker(self, database: &Database, broker: &Broker) -> Server {
        Server::start(self.service(database, &["queue-worker", broker.path()])).await
    }

    pub async fn held_worker(self, database: &Database, topic: &TestTopic, broker: &Broker) -> Server {
        Server::start(self.service(database, &["held-worker", topic.name(), broker.path()])).await
    }

    pub async fn job_worker(self, database: &Database, broker: &Broker, group: &str) -> Server {
        Server::start(self.service(database, &["job-worker", broker.path(), group])).await
    }

    pub async fn note_worker(self, database: &Database, broker: &Broker) -> Server {
        Server::start(self.service(database, &["note-worker", broker.path()])).await
    }

    pub async fn schedule_worker(self, database: &Database) -> Server {
        Server::start(self.service(database, &["schedule-worker"])).await
    }
}

/// Runs a command that must succeed and returns its trimmed standard output.
pub async fn run(mut command: Command) -> String {
    let output = tokio::time::timeout(TIMEOUT, command.kill_on_drop(true).output()).await;
    let command = command.as_std();
    let output = output.unwrap_or_else(|_| panic!("{command:?} timed out"));
    let output = output.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{stdout}\n{stderr}", output.status);
    stdout.trim().to_owned()
}

/// A process that prints its loopback HTTP address: a worker or the console.
pub struct Server {
    process: ChildProcess,
    port: u16,
}

pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: String,
    /// The body, before invalid UTF-8 was replaced.
    pub bytes: Vec<u8>,
}

impl Response {
    /// Returns the values of a header, whose name must be in lower case.
    pub fn header(&self, name: &str) -> Vec<&str> {
        self.head.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
    }
}

impl Server {
    pub async fn start(command: Command) -> Self {
        let process = ChildProcess::spawn(command);
        let port = eventually(TIMEOUT, async || {
            let output = process.output();
            let (_, rest) = output.split_once("http://127.0.0.1:").with_context(|| output.clone())?;
            Ok(rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse()?)
        })
        .await;
        Self { process, port }
    }

    pub async fn get(&self, path: &str) -> Response {
        self.request(&format!("GET {path}"), &[], "").await
    }

    pub async fn request(&self, target: &str, headers: &[&str], body: impl AsRef<[u8]>) -> Response {
        let body = body.as_ref();
        let start =
            format!("{target} HTTP/1.0\r\nHost: 127.0.0.1:{}\r\nContent-Length: {}", self.port, body.len());
        let request = [&[&*start], headers, &["", ""]].concat().join("\r\n");
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await.expect("connect to the server");
        stream.write_all(&[request.as_bytes(), body].concat()).await.expect("send the request");
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.expect("read the response");
        let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("an HTTP response");
        let (head, bytes) = (String::from_utf8_lossy(&response[..end]), response[end + 4..].to_vec());
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status code");
        Response {
            status,
            head: head.into_owned(),
            body: String::from_utf8_lossy(&bytes).into_owned(),
            bytes,
        }
    }

    /// Shuts down gracefully. Fails if the process exits, or has already exited, with an error.
    pub async fn stop(mut self) {
        self.process.signal(Signal::Terminate);
        let status = self.process.wait(TIMEOUT).await;
        assert!(status.success(), "the server ended with {status}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("server output:\n{}", self.process.output());
        }
    }
}
