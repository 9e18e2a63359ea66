//! Everything that a release exposed still exists. Additions are allowed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::harness::build::Build::Current;
use crate::harness::release::Release;
use crate::harness::surface::{self, Surface};

per_release! { since V0_1_0:
    released_commands_and_flags_exist,
    released_json_keys_exist,
    released_routes_exist,
    released_metrics_and_labels_exist,
}

fn recorded(release: Release, name: &str) -> Surface {
    let text = fs::read_to_string(release.file(name)).expect("read the list");
    assert!(!text.is_empty(), "{name} is empty");
    text.lines().map(str::to_owned).collect()
}

fn assert_contains(current: &Surface, release: Release, name: &str) {
    let missing = &recorded(release, name) - current;
    assert!(
        missing.is_empty(),
        "entries of released/{}/{name} no longer exist: {missing:#?}",
        release.version()
    );
}

async fn released_commands_and_flags_exist(release: Release) {
    assert_contains(&surface::commands(Current).await, release, "commands.txt");
}

async fn released_json_keys_exist(release: Release) {
    assert_contains(&surface::json_keys(release, Current).await, release, "json-keys.txt");
}

async fn released_routes_exist(release: Release) {
    assert_contains(&surface::routes(release, Current).await, release, "routes.txt");
}

async fn released_metrics_and_labels_exist(release: Release) {
    surface::metrics(release, Current, &recorded(release, "metrics.txt")).await;
}

#[test]
fn every_recorded_release_is_listed() {
    let folders =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("released")).expect("read the folder");
    let recorded: BTreeSet<_> = folders.map(|folder| folder.expect("read the folder").path()).collect();
    assert_eq!(recorded, Release::ALL.map(|release| release.file("")).into());
}

#[test]
fn json_keys_cover_every_released_command_with_json_output() {
    for release in Release::ALL {
        let (commands, keys) = (recorded(release, "commands.txt"), recorded(release, "json-keys.txt"));
        let with_json =
            commands.iter().filter_map(|line| line.strip_prefix("handstamp ")?.strip_suffix(" --json"));
        let covered = keys.iter().filter_map(|line| line.split(':').next());
        assert_eq!(covered.collect::<BTreeSet<_>>(), with_json.collect(), "{release:?}");
    }
}

#[test]
fn compile_test_covers_every_line_of_the_released_api() {
    for release in Release::ALL {
        let module = release.module();
        assert!(
            include_str!("../src/api/mod.rs").contains(&format!("mod {module};")),
            "{module} is not compiled"
        );
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/api/{module}.rs"));
        let source = fs::read_to_string(source).expect("read the compile test");
        let items = source.split(" line_").skip(1);
        let mut covered: BTreeSet<usize> =
            items.filter_map(|item| item.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()).collect();
        let repeated =
            source.lines().filter_map(|line| line.strip_prefix("// A newer release checks lines "));
        for range in repeated.flat_map(str::split_whitespace) {
            let (first, last) = range.split_once('-').expect("a range");
            covered.extend(first.parse::<usize>().expect("a number")..=last.parse().expect("a number"));
        }
        let listing = fs::read_to_string(release.file("public-api.txt")).expect("read the list");
        let missing: Vec<_> =
            (1..).zip(listing.lines()).filter(|(line, _)| !covered.contains(line)).collect();
        assert!(missing.is_empty(), "run generate_api.py; not covered in {module}: {missing:#?}");
    }
}
