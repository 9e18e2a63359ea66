//! A private PgBouncer for one test.

use std::fmt::Write as _;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::{ChildProcess, postgres_direct_url};

/// A PgBouncer in front of the shared server. Stopped when dropped.
#[derive(Debug)]
pub struct Pooler {
    process: ChildProcess,
    port: u16,
    _files: TempDir,
}

impl Pooler {
    /// Starts this version with these lines added to a minimal configuration.
    pub async fn launch(version: &'static str, settings: &[&str]) -> Self {
        let mut command = program(version).await;
        let files = tempfile::tempdir().expect("a temporary folder");
        // It runs as another user.
        fs::set_permissions(files.path(), fs::Permissions::from_mode(0o755))
            .expect("failed to write to the temporary directory");
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let port = free.expect("a free port").port();
        let users = files.path().join("users");
        fs::write(&users, "\"postgres\" \"\"\n").expect("failed to write to the temporary directory");
        let file = files.path().join("pgbouncer.ini");
        fs::write(&file, configuration(port, &users, settings))
            .expect("failed to write to the temporary directory");
        command.arg(&file);
        let process = ChildProcess::spawn(command);
        process.wait_for_line("process up", Duration::from_secs(30)).await;
        Self { process, port, _files: files }
    }

    /// The URL of a superuser's connection through it.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// What it has logged.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.output()
    }
}

fn configuration(port: u16, users: &Path, settings: &[&str]) -> String {
    let server = PgConnectOptions::from_str(&postgres_direct_url()).expect("it is a PostgreSQL URL");
    let mut text = format!(
        "[databases]\n* = host={} port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = trust\nauth_file = {}\nauth_user = postgres\n\
         ignore_startup_parameters = extra_float_digits\nmax_client_conn = 200\n",
        server.get_host(),
        server.get_port(),
        users.display(),
    );
    for setting in settings {
        writeln!(text, "{setting}").expect("a string takes any text");
    }
    text
}

async fn program(version: &'static str) -> Command {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/pgbouncer");
    let run = move || std::process::Command::new(script).args(["program", version]).output();
    let output = spawn_blocking(run).await.expect("no panic").expect("tests/scripts/pgbouncer can be run");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "tests/scripts/pgbouncer program {version}: {said}");
    let words = String::from_utf8(output.stdout).expect("it prints text");
    let mut words = words.lines();
    let mut command = Command::new(words.next().expect("it prints a command"));
    command.args(words);
    command
}
