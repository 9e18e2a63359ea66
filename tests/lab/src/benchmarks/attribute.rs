//! What `#[idempotent]` costs the compiler: a crate of handlers, checked with the attribute and without it.

use std::fs::Permissions;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use handstamp_tests::{Manifest, Project};
use serde_json::json;

use super::output::{Output, Progress, Table};

/// The maximum ratio of `cargo check` times with and without the attribute.
const MAX_RATIO: f64 = 1.1;
/// The maximum time to expand and check one handler.
const MAX_MILLISECONDS: f64 = 5.0;

#[derive(Debug, Args)]
pub struct Arguments {
    /// How many handlers the crate has.
    #[arg(long, default_value_t = 200)]
    handlers: u32,
    /// The number of times to check each crate.
    #[arg(long, default_value_t = 7)]
    rounds: u32,
    /// Count instructions with valgrind instead of measuring CPU time. This is slow but repeatable.
    #[arg(long)]
    instructions: bool,
    #[command(flatten)]
    output: Output,
}

/// What a crate does with its handlers.
#[derive(Clone, Copy)]
enum Variant {
    /// Leaves them uncalled.
    Uncalled,
    /// Calls each from a `Send` future, as any runtime must. Proving `Send` is half of a handler's compile time.
    Called,
    /// It puts the attribute on each.
    Attributed,
}

impl Variant {
    const ALL: [Self; 3] = [Self::Uncalled, Self::Called, Self::Attributed];

    fn name(self) -> &'static str {
        match self {
            Self::Uncalled => "without the attribute, uncalled",
            Self::Called => "without the attribute, called",
            Self::Attributed => "with the attribute",
        }
    }
}

pub fn run(arguments: &Arguments) -> Result<Vec<String>> {
    let (measure, rounds) =
        if arguments.instructions { (Measure::Instructions, 1) } else { (Measure::Time, arguments.rounds) };
    let progress = Progress::default();
    let line = progress.line("attribute", u64::from(rounds) * 3 + 1);
    let project = Project::new(Manifest { edition: "2024", handstamp: "handstamp" }, "");
    // Exclude the time to build dependencies.
    measure.check(&project)?;
    line.inc(1);
    let sources = Variant::ALL.map(|variant| source(arguments.handlers, variant));
    let mut took = Variant::ALL.map(|_| f64::INFINITY);
    for _ in 0..rounds {
        for (source, least) in sources.iter().zip(&mut took) {
            project.write_source(source);
            // Keep the minimum, which has the least noise.
            *least = least.min(measure.check(&project)?);
            line.inc(1);
        }
    }
    line.finish_and_clear();
    let [uncalled, called, attributed] = took;
    let each = (attributed - uncalled) / f64::from(arguments.handlers);
    let mut table = Table::with_head(["cargo check", measure.unit(), "to uncalled", "to called"]);
    for (variant, took) in Variant::ALL.into_iter().zip(took) {
        table.add([
            variant.name().to_owned(),
            format!("{took:.2}"),
            format!("{:.2}", took / uncalled),
            format!("{:.2}", took / called),
        ]);
    }
    let result = json!({
        "experiment": "attribute",
        "handlers": arguments.handlers,
        "unit": measure.unit(),
        "took": { "uncalled": uncalled, "called": called, "attributed": attributed },
        "ratios": { "attributed_vs_uncalled": attributed / uncalled, "attributed_vs_called": attributed / called },
        "at_most": MAX_RATIO,
        "per_handler": each,
    });
    let cost = match measure {
        Measure::Time => format!("{:.2} ms each (at most {MAX_MILLISECONDS})", each * 1e3),
        Measure::Instructions => format!("{:.2} million each", each * 1e3),
    };
    let facts = format!(
        "{table}{} handlers: {cost}, {:.2} times a crate without the attribute (at most {MAX_RATIO})\n",
        arguments.handlers,
        attributed / uncalled
    );
    arguments.output.print(&[result], &facts)?;
    Ok(Vec::new())
}

/// How the compiler's work is measured.
#[derive(Clone, Copy)]
enum Measure {
    Time,
    Instructions,
}

impl Measure {
    fn unit(self) -> &'static str {
        match self {
            Self::Time => "processor seconds",
            Self::Instructions => "billion instructions",
        }
    }

    fn check(self, project: &Project) -> Result<f64> {
        match self {
            Self::Time => Ok(check(project)?.as_secs_f64()),
            Self::Instructions => count(project),
        }
    }
}

/// Counts the compiler's instructions for the crate itself.
fn count(project: &Project) -> Result<f64> {
    let (folder, logs) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let wrapper = folder.path().join("counted");
    // The compiler may be started by way of rustup.
    let script = format!(
        "#!/bin/sh\nexec valgrind --tool=cachegrind --cache-sim=no --cachegrind-out-file=/dev/null --trace-children=yes \
         --log-file={}/%p \"$@\"\n",
        logs.path().display()
    );
    std::fs::write(&wrapper, script)?;
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    let environment = [("RUSTC_WORKSPACE_WRAPPER", wrapper.to_str().context("the path is not UTF-8")?)];
    project
        .check_in(&environment)
        .map_err(|said| anyhow!("is valgrind installed? The crate was not checked:\n{said}"))?;
    let mut most = 0.0_f64;
    for log in std::fs::read_dir(logs.path())? {
        let log = std::fs::read_to_string(log?.path())?;
        let counted = log.lines().rev().find(|line| line.contains("I ") && line.contains("refs:"));
        let digits: String =
            counted.unwrap_or_default().rsplit(':').next().unwrap_or_default().replace([',', ' '], "");
        most = most.max(digits.parse().unwrap_or(0.0));
    }
    ensure!(most > 0.0, "valgrind counted no instructions");
    Ok(most / 1e9)
}

/// Measures the CPU time of Cargo and the compiler, which other load affects less than wall time.
fn check(project: &Project) -> Result<Duration> {
    let before = children_cpu_time()?;
    project.check().map_err(|said| anyhow!("the crate does not compile:\n{said}"))?;
    Ok(children_cpu_time()?.saturating_sub(before))
}

fn children_cpu_time() -> Result<Duration> {
    let mut usage = MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: `usage` has room for what is written, all of it if 0 is returned.
    let usage = unsafe {
        ensure!(libc::getrusage(libc::RUSAGE_CHILDREN, usage.as_mut_ptr()) == 0, io::Error::last_os_error());
        usage.assume_init()
    };
    let time = |of: libc::timeval| -> Result<Duration> {
        Ok(Duration::from_secs(of.tv_sec.try_into()?) + Duration::from_micros(of.tv_usec.try_into()?))
    };
    Ok(time(usage.ru_utime)? + time(usage.ru_stime)?)
}

/// Generates a crate of typical handlers, each with its own payload type, a branch and two statements.
fn source(handlers: u32, variant: Variant) -> String {
    // Nothing uses the handlers that are not called.
    let mut source = "#![allow(dead_code)]\nuse handstamp::Json;\nuse sqlx::PgConnection;\n".to_owned();
    for number in 0..handlers {
        let consumer = format!("consumer = \"consumer-{number}\", key = header(\"event_id\")");
        let (attribute, caller) = match variant {
            Variant::Uncalled => (String::new(), ""),
            Variant::Called => (String::new(), CALLER),
            Variant::Attributed => (format!("#[handstamp::idempotent({consumer})]"), ""),
        };
        let handler = format!("{HANDLER}{caller}").replace("ATTRIBUTE", &attribute);
        source.push_str(&handler.replace("NUMBER", &number.to_string()));
    }
    source
}

const CALLER: &str = "
fn callNUMBER(deposit: Json<DepositNUMBER>, conn: &mut PgConnection) -> impl Future<Output = sqlx::Result<()>> + Send {
    creditNUMBER(deposit, conn)
}
";

const HANDLER: &str = r#"
#[derive(Debug, Clone, serde::Deserialize)]
struct DepositNUMBER { account_id: i64, amount: i64, currency: String, note: Option<String>, tags: Vec<String> }

ATTRIBUTE
async fn creditNUMBER(Json(deposit): Json<DepositNUMBER>, conn: &mut PgConnection) -> sqlx::Result<()> {
    let DepositNUMBER { account_id, amount, currency, note, tags } = deposit;
    let amount = match currency.as_str() {
        "EUR" => amount,
        "JPY" => amount * 100,
        other => return Err(sqlx::Error::Protocol(format!("unknown currency {other}"))),
    };
    sqlx::query("INSERT INTO entries (account_id, amount, note, tags) VALUES ($1, $2, $3, $4)")
        .bind(account_id)
        .bind(amount)
        .bind(note)
        .bind(tags)
        .execute(&mut *conn)
        .await?;
    let updated = sqlx::query("UPDATE accounts SET balance = balance + $1 WHERE id = $2")
        .bind(amount)
        .bind(account_id)
        .execute(conn)
        .await?;
    if updated.rows_affected() == 0 { Err(sqlx::Error::RowNotFound) } else { Ok(()) }
}
"#;
