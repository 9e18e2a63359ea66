//! Commands that errors, alerts and documents name.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::runner::{CliRunner, migrated};

const TEXTS: [&str; 8] = [
    "README.md",
    "CONTRIBUTING.md",
    "migrations",
    "observability",
    "macros/src",
    "docs",
    "runtime/src",
    "crates",
];

/// Commands of which there are several kinds.
const GROUPS: [&str; 6] = ["consumers", "dlq", "jobs", "outbox", "progress", "timers"];

#[tokio::test]
async fn every_documented_command_parses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = TEXTS
        .iter()
        .flat_map(|path| files(&root.join(path)))
        .filter(|file| file.extension().is_none_or(|extension| extension != "png"));
    let commands: BTreeSet<_> = files.flat_map(|file| commands(&fs::read_to_string(file).unwrap())).collect();
    let (named, whole): (Vec<_>, Vec<_>) = commands.iter().partition(|command| is_only_named(command));
    assert!(named.len() > 10 && whole.len() > 20, "{commands:?}");

    for command in named {
        let run = CliRunner::bare().shell(&format!("{command} --help")).await;
        assert_eq!(run.code, 0, "`{command}`: {}", run.stderr);
    }
    let database = migrated().await;
    let cli = CliRunner::on(&database.url()).and_kafka();
    for command in whole {
        // It may find nothing to do there, but it understands what it is asked.
        let run = cli.shell(&command.replace("reroute 1", "reroute murmur2@1")).await;
        assert!(run.code < 2, "`{command}`: {}", run.stderr);
    }
}

/// Whether a text speaks of a command, and does not tell people to run it with these arguments.
fn is_only_named(command: &str) -> bool {
    let words: Vec<_> = command.split_whitespace().skip(1).filter(|word| *word != "…").collect();
    words.len() <= 1 + usize::from(GROUPS.contains(&words[0]))
}

fn files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    let entries = fs::read_dir(path).expect("it is a folder").map(|entry| entry.expect("it is there").path());
    entries.flat_map(|entry| files(&entry)).collect()
}

/// Each `handstamp …` in a text, with something in every place that is left open.
fn commands(text: &str) -> Vec<String> {
    let filled = |command: &str| {
        let command = command.replace("{{ $labels.consumer }}", "1");
        let open = |word: &str| word.contains('{');
        // Other options are tested where they are made.
        let command = command.replace("{option}", "--by-day").replace(r#"\"{time}\""#, "3d");
        let command = command.replace("{hours}", "0");
        let words = command.split_whitespace().map(|word| if open(word) { "1" } else { word });
        words.collect::<Vec<_>>().join(" ")
    };
    unbroken(text).split('`').filter(|quoted| quoted.starts_with("handstamp ")).map(filled).collect()
}

/// The text without what breaks its lines in source code.
fn unbroken(text: &str) -> String {
    let line = |line: &str| {
        let line = line.trim();
        let line = ["///", "//!", "//"].iter().find_map(|mark| line.strip_prefix(mark)).unwrap_or(line);
        line.strip_suffix('\\').map_or_else(|| format!("{} ", line.trim_start()), str::to_owned)
    };
    text.lines().map(line).collect()
}
