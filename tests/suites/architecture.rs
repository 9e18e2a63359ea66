//! Enforces the boundaries between crates and modules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SQL: &[&str] = &["INSERT INTO ", "SELECT ", "UPDATE ", "DELETE FROM ", "CREATE TABLE "];

/// Each crate, with its direct dependencies among our crates, the database driver and the Kafka client.
const GRAPH: &[(&str, &str)] = &[
    ("schedule", ""),
    ("macros", "schedule"),
    ("flow", ""),
    ("sim", "flow"),
    ("core", "flow schedule"),
    ("avro", "core"),
    ("inbox", "avro core flow macros schedule sqlx"),
    ("kafka", "core flow rdkafka"),
    ("nats", "core"),
    ("pubsub", "core"),
    ("rabbitmq", "core"),
    ("redis", "core redis"),
    ("service-bus", "core"),
    ("share-groups", "core kafka"),
    ("sqs", "core"),
    ("ops", "core flow inbox sqlx"),
    ("http", "core inbox ops sqlx"),
    ("admin", "core flow inbox kafka ops sqlx"),
    ("cli", "admin"),
    ("testing", "core flow inbox sqlx"),
    (
        "handstamp",
        "avro cli core flow http inbox kafka macros nats ops pubsub rabbitmq redis service-bus share-groups sqs testing sqlx",
    ),
];

#[test]
fn the_reading_path_stays_short() {
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    let steps = index.lines().filter(|line| line.starts_with(|first: char| first.is_ascii_digit()));
    let words = |step: &str| {
        let label = format!("{}: ", &step[step.rfind('[').unwrap()..]);
        let page = index.lines().find_map(|line| line.strip_prefix(&label)).unwrap();
        fs::read_to_string(root().join("docs").join(page)).unwrap().split_whitespace().count()
    };
    let words: usize = steps.map(words).sum();
    assert!((1..=12_000).contains(&words), "the pages of \"Start here\" have {words} words");
}

#[test]
fn crates_depend_only_on_the_layers_below_them() {
    let mut cargo = Command::new(env!("CARGO"));
    let output =
        cargo.args(["metadata", "--no-deps", "--format-version=1"]).current_dir(root()).output().unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let name = |package: &serde_json::Value| package["name"].as_str().unwrap().replace("handstamp-", "");
    let is_layer = |name: &String| GRAPH.iter().any(|(layer, _)| layer == name);
    for &(layer, expected) in GRAPH {
        let package =
            metadata["packages"].as_array().unwrap().iter().find(|package| name(package) == layer).unwrap();
        let normal = package["dependencies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|dependency| dependency["kind"].is_null());
        let found: Vec<_> =
            normal.map(name).filter(|name| is_layer(name) || name == "sqlx" || name == "rdkafka").collect();
        assert_eq!(found.join(" "), expected, "{layer}");
    }
    assert!(names("crates").iter().all(|folder| is_layer(&folder.display().to_string())));
}

#[test]
fn only_the_features_of_the_inbox_contain_sql() {
    assert_confined(SQL, "crates", &["crates/inbox/src", "crates/http/tests"]);
    assert_confined(SQL, "crates/inbox/src/apply", &[]);
    assert_confined(SQL, "crates/inbox/src/api", &["crates/inbox/src/api/effects"]);
    assert_confined(SQL, "runtime/src", &["runtime/src/testing/conformance"]);
}

/// The crate's documentation lists the folders in order.
#[test]
fn the_folders_of_the_inbox_import_in_one_direction() {
    let overview = fs::read_to_string(root().join("crates/inbox/src/lib.rs")).unwrap();
    let rows = overview.lines().filter_map(|line| line.strip_prefix("//! | [`")?.split('`').next());
    let folders: Vec<_> = rows.collect();
    assert_eq!(
        names("crates/inbox/src"),
        folders.iter().chain(&["lib", "precompiled"]).map(PathBuf::from).collect()
    );
    for (index, folder) in folders.iter().enumerate() {
        for file in sources(&format!("crates/inbox/src/{folder}")) {
            let text = fs::read_to_string(root().join(&file)).unwrap();
            let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            let depth = file.components().count() - 3 - usize::from(file.ends_with("mod.rs"));
            for path in code.replace(&"super::".repeat(depth), "crate::").split("crate::").skip(1) {
                let end: &[char] = if path.starts_with('{') { &[';'] } else { &[':', ';'] };
                let mut words =
                    path.split(end).next().unwrap().split(|c: char| !c.is_alphanumeric() && c != '_');
                assert_eq!(
                    words.find(|word| folders[index + 1..].contains(word)),
                    None,
                    "{}",
                    file.display()
                );
            }
        }
    }
}

#[test]
fn only_transitions_and_submissions_write_waiting_rows() {
    for table in ["handstamp.dead_letters", "handstamp_dead_letters"] {
        let writes = ["INSERT INTO", "UPDATE", "DELETE FROM"].map(|verb| format!("{verb} {table}"));
        let writes = writes.each_ref().map(String::as_str);
        assert_confined(
            &writes,
            "crates/inbox/src",
            &["crates/inbox/src/waiting/transitions", "crates/inbox/src/jobs/insert.rs"],
        );
    }
}

/// Through `db::schema`, which puts the schema's name in.
#[test]
fn c23_no_statement_hard_codes_the_schema() {
    let around = ["sqlx::query(", "sqlx::query_as(", "sqlx::query_scalar(", "sqlx::raw_sql("];
    let mut files = sources("crates/inbox/src");
    // `effects` runs users' statements.
    files.retain(|file| {
        !["sqlite", "db/schema", "api/effects"].iter().any(|part| file.to_string_lossy().contains(part))
    });
    assert_eq!(offending(&files, |line| around.iter().any(|call| line.contains(call))), [] as [String; 0]);
}

/// `sqlx-core` is exempt from semver.
#[test]
fn one_file_uses_the_transaction_manager_of_sqlx() {
    for folder in ["crates", "runtime/src", "macros/src"] {
        assert_confined(
            &["TransactionManager", "sqlx_core::transaction"],
            folder,
            &["crates/inbox/src/transaction/nesting.rs"],
        );
    }
}

#[test]
fn flow_does_no_io_and_reads_no_clock() {
    assert_confined(
        &["async ", "std::fs", "std::io", "std::net", "Instant", "SystemTime", "UNIX_EPOCH"],
        "crates/flow",
        &[],
    );
}

#[test]
fn only_the_macro_entry_point_uses_proc_macro() {
    assert_confined(&["proc_macro::"], "macros/src", &["macros/src/lib.rs"]);
}

#[test]
fn unsafe_code_is_only_in_bindings_to_c() {
    let unsafe_code = ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern"];
    assert_confined(&unsafe_code, "crates", &["crates/kafka/src/ffi.rs"]);
    assert_confined(&unsafe_code, "runtime/src", &[]);
    assert_confined(&unsafe_code, "macros/src", &[]);
}

#[test]
fn no_module_has_a_vague_name() {
    let vague = ["utils", "util", "helpers", "helper", "common", "manager"];
    let named = |path: &PathBuf| vague.iter().any(|name| path.file_stem().is_some_and(|stem| stem == *name));
    let files = ["crates", "runtime/src", "macros/src", "examples", "tests"].map(sources).concat();
    let paths = files.iter().flat_map(|file| file.ancestors().map(Path::to_path_buf));
    assert_eq!(paths.filter(named).collect::<BTreeSet<_>>(), BTreeSet::new());
}

#[test]
fn both_databases_have_the_same_migrations() {
    let migrations = names("migrations/postgres");
    assert!(!migrations.is_empty(), "migrations/postgres is empty");
    assert_eq!(migrations, names("migrations/sqlite"));
}

#[test]
fn cases_and_numbered_tests_match() {
    let table = fs::read_to_string(root().join("tests/cases.md")).expect("a table is text");
    let rows = table.lines().filter_map(|line| line.strip_prefix("| c")?.split(' ').next());
    let cases: BTreeSet<_> = rows.map(str::to_owned).collect();
    let files = ["crates", "runtime/src", "macros/src", "tests"].map(sources).concat();
    let sources = files.iter().map(|file| fs::read_to_string(root().join(file)).expect("a source is text"));
    let numbers = sources.flat_map(|text| {
        let tests = text.split("fn c").skip(1).filter_map(|rest| rest.split_once('_'));
        let numbered = tests.filter(|(number, _)| number.len() == 2 && number.parse::<u8>().is_ok());
        numbered.map(|(number, _)| number.to_owned()).collect::<Vec<_>>()
    });
    assert_eq!(numbers.collect::<BTreeSet<_>>(), cases);
}

/// Invariants name their tests. No other identifier in a module's documentation has five words.
#[test]
fn the_tests_that_modules_name_exist() {
    let files = ["crates", "runtime/src", "macros/src", "tests"].map(sources).concat();
    let texts: Vec<_> =
        files.iter().map(|file| fs::read_to_string(root().join(file)).expect("a source is text")).collect();
    let signatures = texts.iter().flat_map(|text| text.split("fn ").skip(1));
    let functions: BTreeSet<_> = signatures.filter_map(|rest| rest.split(['(', '<']).next()).collect();
    let lines = texts.iter().flat_map(|text| text.lines()).filter(|line| line.starts_with("//!"));
    let named: BTreeSet<_> = lines
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(|name| name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_')))
        .filter(|name| name.split('_').count() >= 5)
        .collect();
    assert!(!named.is_empty(), "no module names a test");
    assert_eq!(named.difference(&functions).copied().collect::<Vec<_>>(), [] as [&str; 0]);
}

/// If a crate appears in two versions, another dependency also uses ours.
#[test]
fn handstamp_causes_no_duplicate_dependency() {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut tree = Command::new(cargo);
    tree.args(["tree", "--locked", "--package", "handstamp", "--edges", "normal", "--duplicates"]);
    tree.args(["--depth", "1", "--prefix", "depth"]).current_dir(root());
    let output = tree.output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("names are text");
    let mut dependents: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut twice = "";
    for line in text.lines() {
        match line.split_at_checked(1) {
            Some(("0", name)) => twice = name,
            Some((_, name)) => dependents.entry(twice).or_default().push(name),
            None => {}
        }
    }
    dependents.retain(|_, dependents| dependents.iter().all(|name| name.starts_with("handstamp")));
    assert_eq!(dependents, BTreeMap::new());
}

/// Asserts that code below `folder` has these words in `homes` alone.
fn assert_confined(words: &[&str], folder: &str, homes: &[&str]) {
    let mut files = sources(folder);
    assert!(!files.is_empty(), "{folder} has no sources");
    files.retain(|file| !homes.iter().any(|home| file.starts_with(home)));
    let found = offending(&files, |line| words.iter().any(|word| line.contains(word)));
    assert_eq!(found, [] as [String; 0], "allowed only in {homes:?}");
}

/// `file:line` of every line of code that the rule objects to; comments may say anything.
fn offending(files: &[PathBuf], objects: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for file in files {
        let text = fs::read_to_string(root().join(file)).expect("a source is text");
        for (number, line) in (1..).zip(text.lines()) {
            if !line.trim_start().starts_with("//") && objects(line) {
                found.push(format!("{}:{number}", file.display()));
            }
        }
    }
    found
}

/// Every Rust file below a folder, as paths from the root of the repository.
fn sources(folder: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![PathBuf::from(folder)];
    while let Some(folder) = folders.pop() {
        let entries = fs::read_dir(root().join(&folder)).expect("the folder is there");
        for entry in entries {
            let entry = entry.expect("a folder can be read");
            let path = folder.join(entry.file_name());
            if entry.file_type().expect("an entry has a type").is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    found
}

/// What a folder holds, modules by their name whether they are a file or a folder.
fn names(folder: &str) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(root().join(folder)).expect("the folder is there");
    let paths = entries.map(|entry| entry.expect("a folder can be read").path());
    paths.filter_map(|path| path.file_stem().map(PathBuf::from)).collect()
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}
