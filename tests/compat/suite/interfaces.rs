//! Everything that the release exposed still exists. Additions are allowed.

use std::collections::BTreeSet;

use crate::harness::build::Build::Current;
use crate::harness::released;
use crate::harness::surface::{self, Surface};

fn recorded(name: &str) -> Surface {
    let text = std::fs::read_to_string(released(name)).expect("read the list");
    assert!(!text.is_empty(), "{name} is empty");
    text.lines().map(str::to_owned).collect()
}

fn assert_contains(current: &Surface, name: &str) {
    let missing = &recorded(name) - current;
    assert!(missing.is_empty(), "entries of released/{name} no longer exist: {missing:#?}");
}

#[tokio::test]
async fn released_commands_and_flags_exist() {
    assert_contains(&surface::commands(Current).await, "commands.txt");
}

#[tokio::test]
async fn released_json_keys_exist() {
    assert_contains(&surface::json_keys(Current).await, "json-keys.txt");
}

#[tokio::test]
async fn released_routes_exist() {
    assert_contains(&surface::routes(Current).await, "routes.txt");
}

#[tokio::test]
async fn released_metrics_and_labels_exist() {
    surface::metrics(Current, &recorded("metrics.txt")).await;
}

#[test]
fn json_keys_cover_every_released_command_with_json_output() {
    let (commands, keys) = (recorded("commands.txt"), recorded("json-keys.txt"));
    let with_json =
        commands.iter().filter_map(|line| line.strip_prefix("handstamp ")?.strip_suffix(" --json"));
    let covered = keys.iter().filter_map(|line| line.split(':').next());
    assert_eq!(covered.collect::<BTreeSet<_>>(), with_json.collect());
}

#[test]
fn compile_test_covers_every_line_of_the_released_api() {
    let items = include_str!("../src/api.rs").split(" line_").skip(1);
    let covered: BTreeSet<usize> =
        items.filter_map(|item| item.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()).collect();
    let listing = std::fs::read_to_string(released("public-api.txt")).expect("read the list");
    let missing: Vec<_> = (1..).zip(listing.lines()).filter(|(line, _)| !covered.contains(line)).collect();
    assert!(missing.is_empty(), "run generate_api.py; not covered: {missing:#?}");
}
