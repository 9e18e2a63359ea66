//! Counts the instructions and round trips of one small transaction. Unlike times, these repeat from run to run.
//!
//! PostgreSQL and the client run under Valgrind. Each variant runs twice with different lengths, and the difference leaves
//! out its startup. The counts omit the kernel, the broker's client and the scheduler.

pub mod program;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _};
use handstamp_tests::{PrivatePostgres, Proxy, eventually};
use serde::Serialize;
use sqlx::ConnectOptions as _;
use tokio::process::Command;

use self::program::Client;
use super::database::BenchDatabase;
use super::output::{Output, Table};

/// Lets the plans settle, and a worker's first 100 batched calls pass.
const WARM_UP: u32 = 120;
const COUNTED: u32 = 200;

/// Each client, and the messages in its transactions. A row's ratios are to the last baseline.
const VARIANTS: [(Client, u32); 15] = [
    (Client::Handwritten, 1),
    (Client::Batched, 1),
    (Client::BatchedByKey, 1),
    (Client::OutOfOrder, 1),
    (Client::Handwritten, 3),
    (Client::Batched, 3),
    (Client::BatchedByKey, 3),
    (Client::HandwrittenApply, 1),
    (Client::Apply, 1),
    (Client::Submit, 1),
    (Client::SqlSubmit, 1),
    (Client::Publish, 1),
    (Client::SqlPublish, 1),
    (Client::PublishHeader, 1),
    (Client::SqlPublishHeader, 1),
];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Profile with Callgrind, which is slower, and keep each process's output in this folder.
    #[arg(long, value_name = "FOLDER")]
    profiles: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Cost {
    client: String,
    messages: u32,
    server_instructions: u64,
    client_instructions: u64,
    round_trips: u64,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    Command::new("valgrind").arg("--version").output().await.context("this benchmark needs Valgrind")?;
    let temporary = tempfile::tempdir()?;
    let folder = std::path::absolute(arguments.profiles.as_deref().unwrap_or(temporary.path()))?;
    fs::create_dir_all(&folder)?;
    // The server may run as another user.
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777))?;
    let (tool, option) = if arguments.profiles.is_some() {
        ("callgrind", "--compress-strings=no")
    } else {
        ("cachegrind", "--cache-sim=no")
    };
    let valgrind =
        [format!("--tool={tool}"), option.into(), format!("--{tool}-out-file={}/%p", folder.display())];
    let server =
        PrivatePostgres::under(&format!("valgrind --trace-children=yes {}", valgrind.join(" "))).await;
    // Migrating takes half a minute under Valgrind, so all runs share a database.
    let mut database = BenchDatabase::on(server.url()).await?;
    let (mut costs, mut baseline) = (Vec::new(), [1; 2]);
    let mut table =
        Table::with_head(["client", "messages", "server", "ratio", "client", "ratio", "round trips"]);
    for (client, messages) in VARIANTS {
        let name = client.to_possible_value().context("a client has a name")?.get_name().to_owned();
        let mut counts = Vec::new();
        for transactions in [WARM_UP, WARM_UP + COUNTED] {
            let arguments = [name.clone(), messages.to_string(), transactions.to_string()];
            counts.push(count(&mut database, &valgrind, &folder, arguments).await?);
        }
        let [server, own, round_trips] = [0, 1, 2].map(|index| {
            (counts[1][index].saturating_sub(counts[0][index]) + u64::from(COUNTED / 2)) / u64::from(COUNTED)
        });
        if client.is_baseline() {
            baseline = [server, own];
        }
        let ratio = |count: u64, base: u64| format!("{}.{:02}", count / base, count * 100 / base % 100);
        table.add([
            name.clone(),
            messages.to_string(),
            server.to_string(),
            ratio(server, baseline[0]),
            own.to_string(),
            ratio(own, baseline[1]),
            round_trips.to_string(),
        ]);
        costs.push(Cost {
            client: name,
            messages,
            server_instructions: server,
            client_instructions: own,
            round_trips,
        });
    }
    arguments.output.print(&costs, &table)?;
    Ok(Vec::new())
}

/// Runs a client, and returns the instructions of its backend and its own, and its round trips.
async fn count(
    database: &mut BenchDatabase,
    valgrind: &[String],
    folder: &Path,
    arguments: [String; 3],
) -> Result<[u64; 3]> {
    database.reset().await?;
    let proxy = Proxy::to(&database.options()).await;
    let output = Command::new("valgrind")
        .args(valgrind)
        .arg(std::env::current_exe()?)
        .arg("cost-program")
        .args(&arguments)
        .env("DATABASE_URL", proxy.route(database.options()).to_url_lossy().as_str())
        .output()
        .await?;
    ensure!(output.status.success(), "{arguments:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout)?;
    let (backend, client) = printed.trim().split_once(' ').context("the client prints two process ids")?;
    let mut counts = [0, 0, u64::try_from(proxy.round_trips())?];
    for ((count, process), side) in counts.iter_mut().zip([backend, client]).zip(["server", "client"]) {
        let file = folder.join(process);
        // Valgrind writes the file when the process exits.
        eventually(Duration::from_mins(1), async || instructions(&file).map(drop)).await;
        *count = instructions(&file)?;
        fs::rename(file, folder.join(format!("{side}-{}", arguments.join("-"))))?;
    }
    Ok(counts)
}

fn instructions(file: &Path) -> Result<u64> {
    let text = fs::read_to_string(file)?;
    let last = text.strip_suffix('\n').and_then(|text| text.trim_end().lines().last()).unwrap_or_default();
    let total = last.strip_prefix("summary: ").or(last.strip_prefix("totals: "));
    Ok(total.context("the file is incomplete")?.parse()?)
}
