//! Compares the CLI, the routes and the metrics with their snapshots, so that a change shows in a diff.

use std::collections::BTreeSet;
use std::path::Path;

use expect_test::expect_file;

use crate::surface::{self, Surface};

fn assert_matches(name: &str, surface: Surface) {
    let text: String = surface.into_iter().map(|line| line + "\n").collect();
    expect_file![Path::new(env!("CARGO_MANIFEST_DIR")).join("interface").join(name)].assert_eq(&text);
}

#[tokio::test]
async fn commands_and_flags_match_the_snapshot() {
    assert_matches("commands.txt", surface::commands().await);
}

#[tokio::test]
async fn json_keys_match_the_snapshot() {
    assert_matches("json-keys.txt", Box::pin(surface::json_keys()).await);
}

#[tokio::test]
async fn routes_match_the_snapshot() {
    assert_matches("routes.txt", Box::pin(surface::routes()).await);
}

/// Another test keeps the manual's table equal to the set of declared metrics.
#[tokio::test]
async fn metrics_and_labels_match_the_snapshot() {
    let rows = include_str!("../../../docs/operations/metrics.md").lines();
    let documented = rows.filter_map(|line| line.strip_prefix("| `")?.split('`').next()).map(str::to_owned);
    assert_matches("metrics.txt", Box::pin(surface::metrics(&documented.collect())).await);
}

#[test]
fn json_keys_cover_every_command_with_json_output() {
    let (commands, keys) =
        (include_str!("../interface/commands.txt"), include_str!("../interface/json-keys.txt"));
    let with_json = commands.lines().filter_map(|line| line.strip_circumfix("handstamp ", " --json"));
    let covered = keys.lines().filter_map(|line| line.split(':').next());
    assert_eq!(covered.collect::<BTreeSet<_>>(), with_json.collect());
}
